"""How the large registries differ from each other. `mock.py` acts on these descriptions.

No real service was asked. The comments separate what a vendor documents from what its users have reported in public
issues. The remaining values are assumptions within the distribution specification.
"""

from dataclasses import dataclass
from enum import StrEnum

PULL_SCOPE = "repository:{repository}:pull"


class Access(StrEnum):
    TOKEN = "a token for every image"
    TOKEN_IF_PRIVATE = "a token for private images"
    PASSWORD = "a password with every request"
    OPEN = "nothing"


@dataclass(frozen=True)
class Registry:
    name: str
    host: str
    # What can stand before the last part of an image's name, each with the start of the repository that it means.
    prefixes: dict[str, str]
    access: Access = Access.TOKEN
    # The key in a Docker configuration, if it is not the host.
    login_key: str = ""
    # Whether a login is a refresh token without a user.
    has_identity_tokens: bool = False

    realm: str = ""
    service: str = ""
    # The scopes in the challenges for a repository and for `/v2/`.
    scope: str = PULL_SCOPE
    root_scope: str = ""
    # Whether a challenge says what was wrong with the token.
    explains_challenges: bool = True
    # The status of a token request by POST, if only GET works for passwords.
    post_status: int | None = None
    wrong_login_status: int = 401
    # The status of a token request with a scope that cannot be granted. Otherwise, the token lacks that scope.
    refused_scope_status: int | None = None
    token_fields: tuple[str, ...] = ("token",)

    # Where blobs are redirected to, with a signature. A path stays on the registry's host.
    storage: str = ""
    redirect_status: int = 307
    # As S3, which accepts only one kind of authentication in a request.
    storage_refuses_authorization: bool = False
    has_digest_in_get: bool = True
    # The host that answers all requests, after a redirect.
    backend: str = ""
    # A host that both clients are configured to ask first.
    mirror: str = ""
    # The port of Docker's registry server, which answers in place of the mock.
    real_port: int | None = None

    @property
    def hosts(self) -> list[str]:
        urls = [url for url in (self.realm, self.storage) if url.startswith("https://")]
        hosts = [self.host, self.backend, self.mirror, *(url.split("/")[2] for url in urls)]
        return [host for host in dict.fromkeys(hosts) if host]


# Reported: the placeholder in the challenge of `/v2/`, and 403 for a whole token request with one scope too many
# (oras-project/oras#1128, containerd/containerd#9648) or with an expired login (akuity/kargo#778).
GITHUB = Registry(
    "GitHub",
    "ghcr.io",
    {"ghcr.io/team/": "team/"},
    realm="https://ghcr.io/token",
    service="ghcr.io",
    root_scope="repository:user/image:pull",
    post_status=405,
    wrong_login_status=403,
    refused_scope_status=403,
    storage="https://pkg-containers.githubusercontent.com/ghcr1/blobs",
)
# Documented: the three hosts, the challenge, tokens by POST, and a rate limit that does not count HEAD.
DOCKER_HUB = Registry(
    "Docker Hub",
    "registry-1.docker.io",
    {"": "library/", "team/": "team/", "docker.io/": "library/", "index.docker.io/team/": "team/"},
    login_key="https://index.docker.io/v1/",
    realm="https://auth.docker.io/token",
    service="registry.docker.io",
    token_fields=("token", "access_token"),
    storage="https://production.cloudflare.docker.com/registry-v2/blobs",
)
# Reported: the realm, and public images without a token (quay/claircore#879). Its storage is a subdomain.
QUAY = Registry(
    "Quay",
    "quay.io",
    {"quay.io/team/": "team/"},
    Access.TOKEN_IF_PRIVATE,
    realm="https://quay.io/v2/auth",
    service="quay.io",
    explains_challenges=False,
    post_status=405,
    storage="https://cdn01.quay.io/quayio-production-s3",
    redirect_status=302,
)
# Reported: a challenge with only a realm, and 302 to a signed path (ahmetb/serverless-registry-proxy#8).
GOOGLE = Registry(
    "Artifact Registry",
    "us-docker.pkg.dev",
    {"us-docker.pkg.dev/project/team/": "project/team/"},
    Access.TOKEN_IF_PRIVATE,
    realm="https://us-docker.pkg.dev/v2/token",
    scope="",
    refused_scope_status=403,
    storage="/artifacts-downloads/namespaces/project/downloads",
    redirect_status=302,
)
# Documented: Basic authentication, and layers in S3. Reported: no digest in the response to GET
# (hashicorp/terraform-provider-docker#188).
AMAZON = Registry(
    "ECR",
    "123456789012.dkr.ecr.eu-west-1.amazonaws.com",
    {"123456789012.dkr.ecr.eu-west-1.amazonaws.com/": ""},
    Access.PASSWORD,
    wrong_login_status=403,
    storage="https://prod-eu-west-1-starport-layer-bucket.s3.eu-west-1.amazonaws.com/layers",
    storage_refuses_authorization=True,
    has_digest_in_get=False,
)
# Reported: the scope `aws`, and no digest in the response to GET (aws/containers-roadmap#2671 and #1931).
AMAZON_PUBLIC = Registry(
    "ECR Public",
    "public.ecr.aws",
    {"public.ecr.aws/team/": "team/"},
    realm="https://public.ecr.aws/token/",
    service="public.ecr.aws",
    scope="aws",
    root_scope="aws",
    post_status=405,
    storage="https://layers.cloudfront.net/v2",
    has_digest_in_get=False,
)
# Documented: tokens from another host, for a service that is not a host's name. Reported: a page with status 404 for
# POST (containerd/containerd#12822).
GITLAB = Registry(
    "GitLab",
    "registry.gitlab.com",
    {"registry.gitlab.com/group/subgroup/project/": "group/subgroup/project/"},
    realm="https://gitlab.com/jwt/auth",
    service="container_registry",
    post_status=404,
    refused_scope_status=403,
    storage="https://cdn.registry.gitlab-static.net/gitlab/docker",
)
# Reported: the realm, and 405 for POST (containerd/containerd#8630).
HARBOR = Registry(
    "Harbor",
    "harbor.example:8443",
    {"harbor.example:8443/project/": "project/"},
    realm="https://harbor.example:8443/service/token",
    service="harbor-registry",
    post_status=405,
)
# Documented: the realm, and refresh tokens that are exchanged for an `access_token`. Reported: 400 for a password by
# POST (in containerd's source).
AZURE = Registry(
    "Azure",
    "team.azurecr.io",
    {"team.azurecr.io/": ""},
    has_identity_tokens=True,
    realm="https://team.azurecr.io/oauth2/token",
    service="team.azurecr.io",
    post_status=400,
    refused_scope_status=401,
    token_fields=("access_token",),
    storage="https://team.blob.core.windows.net/blobs",
    storage_refuses_authorization=True,
)
# Documented: it only redirects, also for manifests.
KUBERNETES = Registry(
    "Kubernetes", "registry.k8s.io", {"registry.k8s.io/": ""}, Access.OPEN, backend="europe-west3-docker.pkg.dev"
)
# Its mirror has only the public images.
MIRRORED = Registry(
    "mirrored",
    "origin.example",
    {"origin.example/team/": "team/"},
    realm="https://origin.example/token",
    service="origin.example",
    mirror="mirror.example",
)
REAL_OPEN = Registry("docker-registry", "open.example", {"open.example/": ""}, Access.OPEN, real_port=5001)
REAL_CLOSED = Registry("htpasswd", "closed.example", {"closed.example/team/": "team/"}, Access.PASSWORD, real_port=5002)

ALL = [GITHUB, DOCKER_HUB, QUAY, GOOGLE, AMAZON, AMAZON_PUBLIC, GITLAB, HARBOR, AZURE, KUBERNETES, MIRRORED]
ALL += [REAL_OPEN, REAL_CLOSED]
