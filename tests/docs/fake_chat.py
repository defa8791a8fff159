"""A chat's webhook for the pages that send messages. It writes its URL to the given file, and accepts every message."""

import sys
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path


class Chat(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        print(self.rfile.read(int(self.headers["Content-Length"])).decode(), flush=True)
        self.send_response(200)
        self.end_headers()


if __name__ == "__main__":
    with HTTPServer(("127.0.0.1", 0), Chat) as server, suppress(KeyboardInterrupt):
        Path(sys.argv[1]).write_text(f"http://127.0.0.1:{server.server_port}")
        print("listening", flush=True)
        server.serve_forever()
