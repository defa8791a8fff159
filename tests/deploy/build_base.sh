#!/usr/bin/env bash
# build_base.sh VERSION: print the path of a root file system that replaces python:VERSION-slim without an image registry.
# It has Debian's essential packages, and conda-forge's Python in /usr/local. It is made once, and kept in build/base.
set -euo pipefail
cd "$(dirname "$0")/../.."
archive=$PWD/build/base/python-$1.tar

if [ ! -f "$archive" ]; then
  command -v micromamba >/dev/null || { echo "the base image gets Python from conda-forge: put micromamba on PATH" && exit 2; }
  echo "making a base image with Python $1"
  umask 022
  root=$PWD/build/base/draft
  rm -rf "$root" && mkdir -p "$root"
  mmdebstrap --quiet --variant=essential --include=libstdc++6,ca-certificates bookworm - \
    | tar -xC "$root" --exclude=./usr/local --exclude=./usr/share/{doc,info,locale,man}
  micromamba create --quiet --yes --always-copy --prefix "$root/usr/local" --relocate-prefix /usr/local \
    --channel conda-forge "python=$1" "python_abi=$1=*_cp${1/./}" pip
  rm -rf "$root"/usr/local/{conda-meta,include,man,lib/*.a,lib/libpython*,share/{doc,info,man,terminfo}}
  chroot "$root" /usr/local/bin/python3 -m compileall -q -x '/(test|tests|idlelib|lib2to3)/' "/usr/local/lib/python$1"
  tar -cf "$archive.part" -C "$root" . && mv "$archive.part" "$archive"
  rm -rf "$root"
fi >&2
echo "$archive"
