"""Ansible's kubernetes.core collection: objects, commands, logs and file copies."""

import hashlib
import json
import os
import re

from harness import Conda, Machine, run, wait

ANSIBLE = Conda("python=3.11", pip=["ansible", "kubernetes", "jsonpatch"])
NEEDS = [ANSIBLE]

OBJECTS = """
- kubernetes.core.k8s: {kind: Namespace, name: shop}
- kubernetes.core.k8s:
    apply: true
    server_side_apply: {field_manager: ansible}
    definition: {apiVersion: v1, kind: ConfigMap, metadata: {name: web, namespace: shop}, data: {color: blue}}
- kubernetes.core.k8s:
    wait: true
    wait_sleep: 1
    definition:
      apiVersion: apps/v1
      kind: Deployment
      metadata: {name: web, namespace: shop}
      spec:
        selector: {matchLabels: {app: web}}
        template:
          metadata: {labels: {app: web}}
          spec:
            terminationGracePeriodSeconds: 1
            containers:
            - name: web
              image: web:test
              command: [sh, -c, "echo started in $color; exec sleep 3600"]
              envFrom: [{configMapRef: {name: web}}]
"""

UPLOAD = """
- kubernetes.core.k8s_log: {namespace: shop, kind: Deployment, name: web}
  register: result
  failed_when: "'started in blue' not in result.log"
- kubernetes.core.k8s_exec: {namespace: shop, pod: "{{ pod }}", command: "sh -c 'echo out; exit 3'"}
  register: result
  failed_when: result.rc != 3 or result.stdout_lines != ['out']
- kubernetes.core.k8s_cp: {namespace: shop, pod: "{{ pod }}", remote_path: /tmp/small, content: hello}
- kubernetes.core.k8s_cp: {namespace: shop, pod: "{{ pod }}", remote_path: /tmp/large, local_path: large}
"""

DOWNLOAD = """
- kubernetes.core.k8s_cp:
    {namespace: shop, pod: "{{ pod }}", remote_path: /tmp/large, local_path: copy, state: from_pod}
- kubernetes.core.k8s: {kind: Namespace, name: shop, state: absent, wait: true, wait_sleep: 1}
"""


def check(machine: Machine) -> str:
    cluster = machine.cluster()
    cluster.image("web:test")

    def play(tasks: str, pod: str = "") -> int:
        """Returns the number of tasks that changed something."""
        (machine.work / "tasks.yaml").write_text(tasks)
        playbook = machine.work / "playbook.yaml"
        playbook.write_text("[{hosts: localhost, gather_facts: false, tasks: [import_tasks: tasks.yaml]}]")
        env = {"K8S_AUTH_KUBECONFIG": str(cluster.kubeconfig), "LC_ALL": "C.UTF-8", "TMPDIR": str(machine.work)}
        env["ANSIBLE_REMOTE_TMP"] = str(machine.work)
        output = run(ANSIBLE.bin("ansible-playbook"), playbook, f"--extra-vars=pod={pod}", env=env)
        return int(re.findall(r"changed=(\d+)", output)[-1])

    assert play(OBJECTS) == 3
    assert play(OBJECTS) == 0, "the second run changed objects"

    pod = cluster.ready("app=web", namespace="shop")[0]["metadata"]["name"]
    large = os.urandom(3_000_000)
    (machine.work / "large").write_bytes(large)
    play(UPLOAD, pod)
    # k8s_cp closes the connection without waiting for tar, which has to finish on its own.
    for path, content in {"/tmp/small": b"hello", "/tmp/large": large}.items():
        digest = hashlib.sha256(content).hexdigest()
        wait(f"{path} in the pod", lambda: digest in cluster.exec(pod, "sha256sum", path, namespace="shop"), 30)

    play(DOWNLOAD, pod)
    assert (machine.work / "copy").read_bytes() == large, "the downloaded file differs"
    assert "namespace/shop" not in cluster.kubectl("get", "namespaces", "--output=name")
    manifest = next(ANSIBLE.path.glob("lib/*/site-packages/ansible_collections/kubernetes/core/MANIFEST.json"))
    collection = json.loads(manifest.read_text())["collection_info"]["version"]
    return f"ansible-core {ANSIBLE.version('ansible-core')}, kubernetes.core {collection}"
