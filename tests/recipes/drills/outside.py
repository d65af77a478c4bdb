"""A mail server, and one HTTP server as the provider, the proxy and the customers' endpoints."""

import email
import json
import select
import threading
from collections import defaultdict
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from socketserver import StreamRequestHandler, ThreadingTCPServer
from urllib.parse import parse_qsl, urlsplit

from django.conf import settings
from django.core.mail import mailers

PAGES = {
    "": {"rows": [{"sku": "pen", "name": "Pen"}], "next": "b", "total": 2},
    "b": {"rows": [{"sku": "ink", "name": "Ink"}], "next": None, "total": 2},
}


class World:
    def reset(self):
        self.effects = defaultdict(list)
        self.answers = {}
        self.inbox, self.hooks = [], []
        self.unconfirmed_mails, self.smtp_greets = 0, True
        self.rejected_paths, self.smtp_replies = set(), []
        self.data = {
            "/stock": {"quantity": 7},
            "/parcels": {"status": "delivered"},
            "/rates": {"EUR": "1.25"},
        }
        self.rotations, self.accepts_previous_token = 0, True

    def act(self, path, key, data):
        if path in self.rejected_paths or data.get("hotel") == "full":
            return 402, {}
        if key not in self.answers:
            self.effects[path].append(data)
            self.answers[key] = {"id": f"for-{data.get('account')}"}
        return 200, self.answers[key]

    def rotate(self, refresh):
        if refresh == f"refresh-{self.rotations}":
            self.rotations += 1
        elif not (self.accepts_previous_token and refresh == f"refresh-{self.rotations - 1}"):
            return 400, {"error": "invalid_grant"}
        tokens = {f"{name}_token": f"{name}-{self.rotations}" for name in ("access", "refresh")}
        return 200, tokens | {"expires_in": 3600}


world = World()


class Web(BaseHTTPRequestHandler):
    lock = threading.Lock()

    def do_GET(self):
        url = urlsplit(self.path)
        if url.path == "/catalog":
            self.respond(200, PAGES[dict(parse_qsl(url.query)).get("cursor", "")])
        elif url.path != "/contacts":
            self.respond(200, world.data[url.path])
        elif self.headers["Authorization"] == f"Bearer access-{world.rotations}":
            self.respond(200, [{"email": "lead@crm.test"}])
        else:
            self.respond(401, {})

    def do_POST(self):
        url = urlsplit(self.path)
        body = self.rfile.read(int(self.headers["Content-Length"])).decode()
        if url.path.startswith("/hook/"):
            self.receive_hook(url, body)
            return
        with self.lock:
            if url.path == "/token":
                answer = world.rotate(dict(parse_qsl(body))["refresh_token"])
            else:
                answer = world.act(url.path, self.headers["Idempotency-Key"], json.loads(body))
        self.respond(*answer)

    def receive_hook(self, url, body):
        name = url.path.removeprefix("/hook/")
        if name == "internal" and url.netloc:  # only a proxy is sent the whole URL
            self.respond(403, {})
            return
        world.hooks.append({"name": name, "body": body, **self.headers})
        if name == "hanging":
            self.drip()
            return
        self.send_response(int(name) if name.isdigit() else 200)
        self.send_header("Content-Length", "1000000000")  # a client that reads the body fails
        self.send_header("Set-Cookie", "session=private; Path=/")
        self.send_header("Location", "/hook/elsewhere")
        self.end_headers()

    def drip(self):
        """Send a byte each second until the client leaves, so only a time limit ends the wait."""
        self.wfile.write(b"HTTP/1.1 200 OK\r\nEndless: ")
        while not select.select([self.connection], [], [], 1)[0]:
            self.wfile.write(b"x")

    def respond(self, status, data):
        self.send_response(status)
        self.end_headers()
        self.wfile.write(json.dumps(data).encode())

    def log_message(self, *_):
        """Requests are not logged."""


class Smtp(StreamRequestHandler):
    def handle(self):
        if world.smtp_greets:
            self.reply(220)
        for line in self.rfile:
            command = line[:4].upper()
            if command == b"DATA":
                self.reply(354)
                self.receive()
                if world.unconfirmed_mails:
                    world.unconfirmed_mails -= 1
                    return
            is_scripted = command == b"RCPT" and world.smtp_replies
            self.reply(world.smtp_replies.pop(0) if is_scripted else 250)

    def receive(self):
        text = b""
        for line in self.rfile:
            if line == b".\r\n":
                message = email.message_from_bytes(text)
                world.inbox.append(f"{message['To']}: {message.get_payload().strip()}")
                return
            text += line

    def reply(self, code):
        self.wfile.write(b"%d reply\r\n" % code)


def serve():
    ThreadingHTTPServer.request_queue_size = ThreadingTCPServer.request_queue_size = 64
    ThreadingTCPServer.allow_reuse_address = True
    mailer = mailers.default
    for server in (
        ThreadingHTTPServer((mailer.host, urlsplit(settings.PROVIDER_URL).port), Web),
        ThreadingTCPServer((mailer.host, mailer.port), Smtp),
    ):
        threading.Thread(target=server.serve_forever, daemon=True).start()
