"""The authentication of a mock: challenges, the token service, and the check of each request."""

import base64
import json
from dataclasses import dataclass

from harness.docker_registry import PASSWORD, USER

from .cases import Login, Trouble
from .registries import PULL_SCOPE, Access, Registry
from .server import Request, Response

SECRETS = {Login.RIGHT: PASSWORD, Login.WRONG: "wrong+horse&"}
TOKEN_PREFIX = "secret-token-"


@dataclass
class Token:
    login: Login
    may_pull: bool
    is_expired: bool = False


class Guard:
    """Guards one repository."""

    def __init__(self, registry: Registry, repository: str, is_private: bool) -> None:
        self.registry = registry
        self.repository = repository
        self.is_private = is_private
        self.tokens: dict[str, Token] = {}

    def issue(self, request: Request, trouble: Trouble) -> Response:
        """Answers a request for a token."""
        if trouble == Trouble.TOKEN_OUTAGE:
            return Response(503)

        registry = self.registry
        is_refresh = registry.has_identity_tokens and request.parameter("grant_type") == "refresh_token"
        if request.method == "POST" and registry.post_status and not is_refresh:
            return Response(registry.post_status, b"<!DOCTYPE html>", {"Content-Type": "text/html"})
        if request.parameter("service") != registry.service:
            return error(400, "UNSUPPORTED", "unknown service")

        login = login_of(request)
        if login == Login.WRONG:
            return error(registry.wrong_login_status, "UNAUTHORIZED", "incorrect username or password")

        allowed = set()
        if login == Login.RIGHT or not self.is_private:
            allowed = {scope.format(repository=self.repository) for scope in (PULL_SCOPE, registry.scope)}
        scopes = set(request.parameter("scope").split())
        if registry.refused_scope_status and scopes - allowed:
            return error(registry.refused_scope_status, "DENIED", "requested access to the resource is denied")

        token = f"{TOKEN_PREFIX}{len(self.tokens)}"
        self.tokens[token] = Token(login, may_pull=bool(scopes & allowed))
        fields = ("access_token",) if request.method == "POST" else registry.token_fields
        loose = {"token": "", "access_token": "", "refresh_token": None, "expires_in": 0, "details": []}
        others = loose if trouble == Trouble.LOOSE_TOKEN else {"expires_in": 300}
        return json_response(200, others | dict.fromkeys(fields, token))

    def expire_tokens(self) -> None:
        for token in self.tokens.values():
            token.is_expired = True

    def refusal(self, request: Request, trouble: Trouble) -> Response | None:
        """Checks a request for the repository, or for `/v2/`."""
        access = self.registry.access
        if access == Access.OPEN:
            return None
        if access == Access.PASSWORD:
            return self.password_refusal(login_of(request))

        is_root = request.path == "/v2/"
        token = self.token_of(request)
        if token is None:
            is_free = access == Access.TOKEN_IF_PRIVATE and not self.is_private and not is_root
            return None if is_free else self.challenge(is_root, trouble)
        if token.is_expired:
            return self.challenge(is_root, trouble, "invalid_token")
        return None if token.may_pull or is_root else self.challenge(is_root, trouble, "insufficient_scope")

    def password_refusal(self, login: Login) -> Response | None:
        if login == Login.WRONG:
            return error(self.registry.wrong_login_status, "DENIED", "Your authorization token has expired.")
        if login == Login.NONE:
            challenge = f'Basic realm="https://{self.registry.host}/",service="ecr.amazonaws.com"'
            return Response(401, b"Not Authorized\n", {"WWW-Authenticate": challenge})
        return None

    def challenge(self, is_root: bool, trouble: Trouble, reason: str = "") -> Response:
        registry = self.registry
        parameters = {
            "realm": registry.realm,
            "service": registry.service,
            "scope": registry.root_scope if is_root else registry.scope.format(repository=self.repository),
            "error": reason if registry.explains_challenges else "",
        }
        pairs = [f'{name}="{value}"' for name, value in parameters.items() if value]
        challenge = f"Bearer {','.join(pairs)}"
        if trouble == Trouble.LOOSE_CHALLENGE:
            challenge = "bearer " + ", ".join(['note="a, \\"b\\""', "charset=UTF-8", *reversed(pairs)])

        # Two spellings of the name make two headers.
        response = error(401, "UNAUTHORIZED", "authentication required")
        if trouble == Trouble.TWO_CHALLENGES:
            response.headers["Www-Authenticate"] = "Negotiate"
        response.headers["WWW-Authenticate"] = challenge
        return response

    def token_of(self, request: Request) -> Token | None:
        return self.tokens.get(request.headers.get("Authorization", "").removeprefix("Bearer "))

    def credentials_in(self, request: Request) -> str:
        """Describes what a request reveals to its host."""
        if token := self.token_of(request):
            return "anonymous-token" if token.login == Login.NONE else "token"
        if "refresh_token" in request.parameters:
            return "identity-token"
        if login_of(request) != Login.NONE:
            return "password"
        return "unknown-credentials" if "Authorization" in request.headers else ""


def login_of(request: Request) -> Login:
    scheme, _, encoded = request.headers.get("Authorization", "").partition(" ")
    if scheme == "Basic":
        user, _, secret = base64.b64decode(encoded).decode().partition(":")
    elif "password" in request.parameters:
        user, secret = request.parameter("username"), request.parameter("password")
    elif "refresh_token" in request.parameters:
        user, secret = USER, request.parameter("refresh_token")
    else:
        return Login.NONE
    return Login.RIGHT if (user, secret) == (USER, PASSWORD) else Login.WRONG


def error(status: int, code: str, message: str) -> Response:
    return json_response(status, {"errors": [{"code": code, "message": message}]})


def json_response(status: int, content: object) -> Response:
    return Response(status, json.dumps(content).encode(), {"Content-Type": "application/json"})
