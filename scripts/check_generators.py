"""Generate stubs from proto/ for other languages, and check that they compile or load.

A language is compiled only if its libraries are installed. C# stubs are only parsed.

protoc has built-in generators for C++, C#, Java, Kotlin, Objective-C, PHP and Ruby. Go, and the gRPC services of some
languages, need plugins on the PATH. With ``--all``, a missing compiler or library is an error. ``.ci/run`` installs
them from Debian.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

import grpc_tools

ROOT = Path(__file__).resolve().parent.parent
PROTO = ROOT / "proto"
STANDARD = Path(grpc_tools.__file__).parent / "_proto"
# For each built-in generator, one file that it must produce.
BUILT_IN = {
    "cpp": "tenure/v1/lease.pb.h",
    "csharp": "Lease.cs",
    "java": "tenure/v1/LeaseHolder.java",
    "kotlin": "tenure/v1/LeaseHolderKt.kt",
    "objc": "tenure/v1/Lease.pbobjc.h",
    "php": "Tenure/V1/LeaseHolder.php",
    "ruby": "tenure/v1/lease_pb.rb",
}
PLUGINS = {
    "protoc-gen-go": ("go", "tenure/v1/lease.pb.go"),
    "protoc-gen-go-grpc": ("go-grpc", "tenure/v1/lease_grpc.pb.go"),
    "grpc_cpp_plugin": ("grpc-cpp", "tenure/v1/lease.grpc.pb.h"),
    "grpc_php_plugin": ("grpc-php", "Tenure/V1/LeaseServiceClient.php"),
    "grpc_ruby_plugin": ("grpc-ruby", "tenure/v1/lease_services_pb.rb"),
}
# Classes that Java imports implicitly, and that a message name could shadow. `Record` is omitted because the API had a
# message of that name before this check existed.
JAVA_LANG = {"Error", "Exception", "Module", "Number", "Object", "Override", "Package", "Process", "Runtime", "Thread"}


class Compiler(NamedTuple):
    """The compiler for a language. ``command`` runs in the stub directory, on all files that match ``sources``."""

    plugins: Mapping[str, str]  # the plugin executable for each generator; empty if built in
    command: tuple[str, ...]
    sources: str
    library: str  # a path that exists if the language's gRPC libraries are installed


GO_PATH = "/usr/share/gocode"
COMPILERS = {
    "go": Compiler(
        {"go": "protoc-gen-go", "go-grpc": "protoc-gen-go-grpc"},
        ("go", "build"), "*.go", f"{GO_PATH}/src/google.golang.org/grpc/call.go",
    ),
    "java": Compiler(
        {"java": "", "grpc-java": "grpc_java_plugin"},
        ("javac", "-nowarn", "-proc:none", "-cp", "/usr/share/java/*", "-d", "."), "*.java",
        "/usr/share/java/grpc-stub.jar",
    ),
    "c++": Compiler(
        {"cpp": "", "grpc": "grpc_cpp_plugin"},
        ("g++", "-std=c++17", "-fsyntax-only", "-w", "-I."), "*.grpc.pb.h", "/usr/include/grpcpp/grpcpp.h",
    ),
    "ruby": Compiler(
        {"ruby": "", "grpc": "grpc_ruby_plugin"},
        ("ruby", "-I.", "-e", "ARGV.each { |file| require file }"), "*_pb.rb", "/usr/share/doc/ruby-grpc",
    ),
    "php": Compiler(
        {"php": "", "grpc": "grpc_php_plugin"},
        ("php", "-r", "foreach (array_slice($argv, 1) as $f) token_get_all(file_get_contents($f), TOKEN_PARSE);", "--"),
        "*.php", "/usr/share/doc/php-cli",
    ),
}  # fmt: skip


def generate(protoc: str, out: Path, plugins: Mapping[str, str]) -> str:
    """Generate stubs into ``out``. Return the error output, or an empty string on success."""
    options = []
    for generator, plugin in plugins.items():
        options += [f"--{generator}_out={out}"]
        options += [f"--plugin=protoc-gen-{generator}={shutil.which(plugin)}"] if plugin else []
    sources = sorted(str(path.relative_to(PROTO)) for path in PROTO.rglob("*.proto"))
    out.mkdir()
    return run([protoc, f"-I{PROTO}", f"-I{STANDARD}", *options, *sources], out)


def run(command: list[str], folder: Path) -> str:
    environment = os.environ | {"GO111MODULE": "off", "GOPATH": GO_PATH}
    done = subprocess.run(
        command, cwd=folder, env=environment, capture_output=True, text=True, timeout=600, check=False
    )
    return done.stderr.strip() or (f"{command[0]} ended with {done.returncode}" if done.returncode else "")


def compile_with(compiler: Compiler, out: Path) -> str:
    """Generate and compile the stubs for one language. Return the error output, or an empty string on success.

    This uses the system's protoc, because the stubs must match the version of the system's libraries.
    """
    needed = ("protoc", compiler.command[0], *filter(None, compiler.plugins.values()))
    missing = [tool for tool in needed if not shutil.which(tool)]
    missing += [] if Path(compiler.library).exists() else [compiler.library]
    if missing:
        return f"missing: {', '.join(missing)}"
    errors = generate("protoc", out, compiler.plugins)
    return errors or run([*compiler.command, *map(str, sorted(out.rglob(compiler.sources)))], out)


def find_syntax_errors(folder: Path) -> list[str]:
    """Return the names of C# files with syntax errors. All preprocessor conditions are treated as true."""
    import tree_sitter_c_sharp
    from tree_sitter import Language, Parser

    parser = Parser(Language(tree_sitter_c_sharp.language()))
    texts = {path: re.sub(rb"(?ms)^ *#else.*?^ *#endif|^ *#.*?$", b"", path.read_bytes()) for path in folder.iterdir()}
    return [path.name for path, text in texts.items() if parser.parse(text).root_node.has_error]


def main() -> int:
    """Check all languages. Return 1 if any check failed, and 0 otherwise."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--all", action="store_true", help="fail when a compiler is missing")
    arguments = parser.parse_args()
    protoc = shutil.which("protoc", path=str(Path(sys.executable).parent)) or shutil.which("protoc")
    if protoc is None:
        sys.exit("protoc is missing; 'make test-codegen' installs it")
    wanted = {name: ("", expected) for name, expected in BUILT_IN.items()}
    wanted |= {name: (plugin, expected) for plugin, (name, expected) in PLUGINS.items() if shutil.which(plugin)}
    errors: list[str] = []
    with tempfile.TemporaryDirectory() as folder:
        for name, (plugin, expected) in wanted.items():
            out = Path(folder) / name
            if error := generate(protoc, out, {name: plugin}):
                errors.append(f"{name}: {error}")
            elif not (out / expected).is_file():
                errors.append(f"{name}: {expected} is missing")
        classes = {path.stem for path in (Path(folder) / "java").rglob("*.java")}
        errors += [f"java: {name} shadows a class in java.lang" for name in sorted(classes & JAVA_LANG)]
        print(f"generated: {', '.join(wanted)}")
        errors += [f"csharp: {name} cannot be parsed" for name in find_syntax_errors(Path(folder) / "csharp")]
        for name, compiler in COMPILERS.items():
            error = compile_with(compiler, Path(folder) / f"compiled {name}")
            if error and (arguments.all or not error.startswith("missing: ")):
                errors.append(f"{name}: {error}")
            print(f"compiled {name}: {'no, ' + error.splitlines()[0] if error else 'yes'}")
    print("\n".join(errors), end="\n" if errors else "", file=sys.stderr)
    return 1 if errors else 0


if __name__ == "__main__":
    raise SystemExit(main())
