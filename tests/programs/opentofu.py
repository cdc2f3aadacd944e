"""OpenTofu with the Kubernetes provider: apply, a plan without changes, an update, and destroy."""

from harness import Conda, Machine, http, run, wait

TOFU = Conda("opentofu", "terraform-provider-kubernetes")
NEEDS = [TOFU]

CONFIGURATION = """
terraform {
  required_providers {
    kubernetes = { source = "registry.terraform.io/hashicorp/kubernetes" }
  }
}

provider "kubernetes" {}

variable "color" { default = "blue" }

locals {
  namespace = kubernetes_namespace_v1.shop.metadata[0].name
  labels    = { app = "web" }
}

resource "kubernetes_namespace_v1" "shop" {
  metadata { name = "shop" }
  wait_for_default_service_account = true
}

resource "kubernetes_service_account_v1" "web" {
  metadata {
    name      = "web"
    namespace = local.namespace
  }
}

resource "kubernetes_secret_v1" "token" {
  metadata {
    name        = "token"
    namespace   = local.namespace
    annotations = { "kubernetes.io/service-account.name" = kubernetes_service_account_v1.web.metadata[0].name }
  }
  type = "kubernetes.io/service-account-token"
}

resource "kubernetes_deployment_v1" "web" {
  metadata {
    name      = "web"
    namespace = local.namespace
  }
  spec {
    replicas = 2
    selector { match_labels = local.labels }
    template {
      metadata { labels = local.labels }
      spec {
        service_account_name             = kubernetes_service_account_v1.web.metadata[0].name
        termination_grace_period_seconds = 1
        container {
          name    = "web"
          image   = "web:test"
          command = ["sh", "-c", "echo ${var.color} > /tmp/index.html; exec httpd -f -h /tmp"]
          resources { requests = { cpu = "0.01", memory = "16Mi" } }
          readiness_probe {
            period_seconds = 1
            http_get {
              path = "/"
              port = 80
            }
          }
        }
      }
    }
  }
}

resource "kubernetes_service_v1" "web" {
  metadata {
    name      = "web"
    namespace = local.namespace
  }
  spec {
    type     = "LoadBalancer"
    selector = local.labels
    port { port = 80 }
  }
}

resource "kubernetes_job_v1" "migrate" {
  metadata {
    name      = "migrate"
    namespace = local.namespace
  }
  spec {
    template {
      metadata {}
      spec {
        restart_policy = "Never"
        container {
          name    = "migrate"
          image   = "web:test"
          command = ["true"]
        }
      }
    }
  }
}

# This resource depends on the OpenAPI document, dry runs and server-side apply.
resource "kubernetes_manifest" "budget" {
  manifest = {
    apiVersion = "policy/v1"
    kind       = "PodDisruptionBudget"
    metadata   = { name = "web", namespace = local.namespace }
    spec       = { maxUnavailable = "50%", selector = { matchLabels = local.labels } }
  }
}

output "address" { value = kubernetes_service_v1.web.status[0].load_balancer[0].ingress[0].ip }
"""


def check(machine: Machine) -> str:
    cluster = machine.cluster("--load-balancer-addresses=192.0.2.240/28")
    cluster.image("web:test")
    module = machine.work / "module"
    module.mkdir()
    (module / "main.tf").write_text(CONFIGURATION)

    def tofu(command: str, *options: str) -> str:
        env = {"KUBE_CONFIG_PATH": str(cluster.kubeconfig), "TF_CLI_CONFIG_FILE": "/dev/null"}
        return run(TOFU.bin("tofu"), command, "-no-color", *options, env=env, cwd=module)

    tofu("init", f"-plugin-dir={TOFU.path}/plugins")
    for color in ("blue", "green"):
        tofu("apply", "-auto-approve", f"-var=color={color}")
        url = f"http://{tofu('output', '-raw', 'address')}/"
        wait(f"{color} at {url}", lambda: http(url).strip() == color)
        # The exit code is 2 if the plan has changes.
        tofu("plan", "-detailed-exitcode", f"-var=color={color}")

    tofu("destroy", "-auto-approve")
    assert "namespace/shop" not in cluster.kubectl("get", "namespaces", "--output=name")
    return f"OpenTofu {TOFU.version('opentofu')}, Kubernetes provider {TOFU.version('terraform-provider-kubernetes')}"
