"""Answers the requests of one pull as its registry would, with the trouble of its case, and logs them."""

import re
import threading
from contextlib import closing
from http.client import HTTPConnection
from urllib.parse import urlencode

from .answers import Exchange
from .cases import TAG, Case, Trouble
from .images import FIRST_LAYER, Part, role_of
from .server import UNREACHABLE, Request, Response
from .tokens import Guard, error

SIGNATURE = "secret/signature+="


class Mock:
    def __init__(self, case: Case) -> None:
        self.case = case
        self.registry = case.registry
        self.guard = Guard(case.registry, case.repository, case.is_private)
        self.trouble = Trouble.NONE
        self.has_struck = False
        self.log: list[Exchange] = []
        self.lock = threading.Lock()

    def begin(self) -> None:
        """Starts the pull that counts."""
        with self.lock:
            self.trouble = self.case.trouble
            self.log = []

    def respond(self, request: Request) -> Response:
        with self.lock:
            response = self.route(request)
            response.has_length = self.trouble != Trouble.NO_LENGTH
            credentials = self.guard.credentials_in(request)
            self.log.append(Exchange(request.method, request.host, self.target(request), credentials, response.status))
            return response

    def route(self, request: Request) -> Response:
        registry = self.registry
        if registry.real_port:
            return forward(request, registry.real_port)
        if url_of(request) == registry.realm:
            return self.guard.issue(request, self.trouble)
        if self.is_for_storage(request):
            return self.storage(request)
        if registry.backend and request.host == registry.host:
            return Response(307, headers={"Location": f"https://{registry.backend}{request.path}"})
        if request.host == registry.mirror:
            return not_found() if self.case.is_private else self.api(request)
        if request.host not in (registry.host, registry.backend):
            return not_found()

        name = role_of(self.name_of(request))
        is_due = {Trouble.EARLY_EXPIRY: "config", Trouble.LATE_EXPIRY: FIRST_LAYER}.get(self.trouble) == name
        if is_due and self.strikes():
            self.guard.expire_tokens()
        return self.guard.refusal(request, self.trouble) or self.api(request)

    def api(self, request: Request) -> Response:
        if self.trouble == Trouble.OUTAGE:
            return Response(503, b"<html>Service Unavailable</html>")
        if request.path == "/v2/":
            return Response(200, b"{}")
        if self.trouble == Trouble.THROTTLED and self.strikes():
            return Response(429, b"Too Many Requests")

        part = self.part_of(request)
        if part is None:
            return not_found()
        kind = "manifests" if part.is_manifest else "blobs"
        if request.path.rpartition("/")[0] != f"/v2/{self.case.repository}/{kind}":
            return not_found()
        if self.trouble == Trouble.HICCUP and role_of(part.name) == "config" and self.strikes():
            return Response(503)
        if part.is_manifest:
            return self.manifest(request, part)
        return self.redirect(part) if self.registry.storage else self.blob(request, part)

    def manifest(self, request: Request, part: Part) -> Response:
        if self.trouble == Trouble.NO_HEAD and request.method == "HEAD":
            return Response(405)
        if self.trouble == Trouble.RATE_LIMIT and request.method == "GET":
            return error(429, "TOOMANYREQUESTS", "You have reached your pull rate limit.")
        # Registries want the type by name, and ignore `*/*`.
        if part.media_type not in ",".join(request.headers.get_all("Accept", [])):
            return not_found()

        odd_types = {Trouble.CHARSET: f"{part.media_type}; charset=utf-8", Trouble.GENERIC_TYPE: "application/json"}
        headers = {"Content-Type": odd_types.get(self.trouble, part.media_type)}
        if self.trouble != Trouble.NO_DIGEST and (request.method == "HEAD" or self.registry.has_digest_in_get):
            headers["Docker-Content-Digest"] = part.digest
        return Response(200, part.content, headers)

    def redirect(self, part: Part) -> Response:
        storage = f"https://{UNREACHABLE}" if self.trouble == Trouble.UNREACHABLE_STORAGE else self.registry.storage
        location = f"{storage}/signed/case-{self.case.seed}/{part.digest}?{urlencode({'signature': SIGNATURE})}"
        return Response(self.registry.redirect_status, headers={"Location": location})

    def storage(self, request: Request) -> Response:
        if self.registry.storage_refuses_authorization and "Authorization" in request.headers:
            return Response(400, b"<Error><Code>InvalidArgument</Code></Error>")

        part = self.part_of(request)
        if part is None or request.parameter("signature") != SIGNATURE or self.trouble == Trouble.REFUSING_STORAGE:
            return Response(403, b"<Error><Code>AccessDenied</Code></Error>")
        return self.blob(request, part)

    def blob(self, request: Request, part: Part) -> Response:
        content = part.content
        trouble = self.trouble if role_of(part.name) == FIRST_LAYER else Trouble.NONE
        if trouble == Trouble.CORRUPT:
            content = content[:-1] + bytes([content[-1] ^ 1])
        if trouble in (Trouble.CUT, Trouble.CUT_WITHOUT_RANGES) and self.strikes():
            return Response(200, content, is_cut=True)

        start = range_start(request)
        if start == 0 or trouble == Trouble.CUT_WITHOUT_RANGES:
            return Response(200, content, {"Content-Type": "application/octet-stream"})
        return Response(206, content[start:], {"Content-Range": f"bytes {start}-{len(content) - 1}/{len(content)}"})

    def strikes(self) -> bool:
        """Whether trouble that happens once is still to come. It has then happened."""
        is_first = not self.has_struck
        self.has_struck = True
        return is_first

    def is_for_storage(self, request: Request) -> bool:
        storage = self.registry.storage
        return bool(storage) and any(url.startswith(storage) for url in (request.path, url_of(request)))

    def part_of(self, request: Request) -> Part | None:
        reference = request.path.rpartition("/")[2]
        return self.case.image.top if reference == TAG else self.case.image.parts.get(reference)

    def name_of(self, request: Request) -> str:
        reference = request.path.rpartition("/")[2]
        part = self.case.image.parts.get(reference)
        return part.name if part else reference.replace("0" * 64, "unknown")

    def target(self, request: Request) -> str:
        """Describes what a request asks for, without digests and other values that depend on the machine."""
        path = request.path.removeprefix(f"/v2/{self.case.repository}/").rpartition("/")[0]
        if self.is_for_storage(request):
            path = "storage"

        # Both forms of several scopes are common: one parameter with spaces, and repeated parameters.
        scopes = sorted(request.parameter("scope").replace(self.case.repository, "NAME").split())
        details = [f"{name}={request.parameter(name)}" for name in ("ns", "service") if name in request.parameters]
        details += [f"scope={scope}" for scope in scopes] + ["resumed"] * (range_start(request) > 0)
        return "&".join([f"{path}/{self.name_of(request)}", *details]).replace("&", "?", 1)


def forward(request: Request, port: int) -> Response:
    """Returns the response of a real registry server."""
    with closing(HTTPConnection("127.0.0.1", port)) as connection:
        connection.putrequest(request.method, request.path, skip_host=True, skip_accept_encoding=True)
        for name, value in request.headers.items():
            connection.putheader(name, value)
        connection.endheaders()

        response = connection.getresponse()
        return Response(response.status, response.read(), dict(response.headers))


def url_of(request: Request) -> str:
    return f"https://{request.host}{request.path}"


def range_start(request: Request) -> int:
    found = re.match(r"bytes=(\d+)-", request.headers.get("Range", ""))
    return int(found[1]) if found else 0


def not_found() -> Response:
    return error(404, "MANIFEST_UNKNOWN", "manifest unknown")
