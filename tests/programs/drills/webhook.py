"""An admission webhook that allows everything. Busybox has no TLS server, so its pods relay to this process."""

import base64
import json
import ssl
import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from comparison.values import Object
from harness import ADDRESS, run

from .plan import WEBHOOK

PORT = 8443
RELAY = f"nc -ll -p {PORT} -e nc {ADDRESS} {PORT}"
GUARDED = {"guarded": "true"}


class Webhook:
    def __init__(self, directory: Path) -> None:
        self.certificate = directory / "webhook.crt"
        self.key = directory / "webhook.key"
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)

        server = ThreadingHTTPServer((ADDRESS, PORT), Handler)
        server.socket = self.tls.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
        threading.Thread(target=server.serve_forever, daemon=True).start()

    def move_to(self, namespace: str) -> Object:
        """Serves a certificate for the Service in this namespace, and returns the webhook's configuration."""
        options = "-x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -subj /CN=webhook"
        extensions = f"-addext subjectAltName=DNS:{WEBHOOK}.{namespace}.svc -addext basicConstraints=CA:FALSE"
        run("openssl", "req", *options.split(), *extensions.split(), "-out", self.certificate, "-keyout", self.key)
        self.tls.load_cert_chain(self.certificate, self.key)

        service = {"namespace": namespace, "name": WEBHOOK, "port": PORT}
        return {
            "name": "guard.example.org",
            "admissionReviewVersions": ["v1"],
            "clientConfig": {"service": service, "caBundle": base64.b64encode(self.certificate.read_bytes()).decode()},
            "failurePolicy": "Fail",
            "objectSelector": {"matchLabels": GUARDED},
            "rules": [{"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"]}],
            "sideEffects": "None",
            "timeoutSeconds": 2,
        }


class Handler(BaseHTTPRequestHandler):
    def handle(self) -> None:
        with suppress(OSError):  # The relay may be killed at any time.
            super().handle()

    def do_POST(self) -> None:
        review = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        review["response"] = {"uid": review.pop("request")["uid"], "allowed": True}
        body = json.dumps(review).encode()

        self.send_response_only(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)
