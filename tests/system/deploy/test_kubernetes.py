"""Follow the Kubernetes page with a real API server and its controllers.

The cluster has no node. The test therefore marks pods as ready, and runs their commands as processes.
"""

from __future__ import annotations

import json
import re
import secrets
import shutil
from collections.abc import Callable

import pytest

from tests.support.redis_server import free_port
from tests.support.waiting import wait_for_exit, wait_until
from tests.system.deploy.conftest import DEPLOY, Program, get_doc_commands

CONFIG = """
apiVersion: v1
kind: Config
current-context: test
contexts: [{{name: test, context: {{cluster: test, user: test}}}}]
clusters: [{{name: test, cluster: {{server: "https://127.0.0.1:{port}", insecure-skip-tls-verify: true}}}}]
users: [{{name: test, user: {{token: "{token}"}}}}]
"""
READY = '{"status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}}'


@pytest.fixture
def run(start, tmp_path) -> Callable[[str], Program]:
    """Start a new cluster, and return a function that runs a command against it."""
    etcd, peer = (f"http://127.0.0.1:{free_port()}" for _ in range(2))
    port, token = free_port(), secrets.token_hex()
    (tmp_path / "tokens").write_text(f"{token},test,test,system:masters\n")
    (tmp_path / "config").write_text(CONFIG.format(port=port, token=token))

    def run(command: str) -> Program:
        return start(command, KUBECONFIG=str(tmp_path / "config"), HOME=str(tmp_path))

    run(
        f"etcd --listen-client-urls {etcd} --advertise-client-urls {etcd} --listen-peer-urls {peer}"
    )
    run("openssl genrsa -out key 2048").output()
    run(
        f"kube-apiserver --etcd-servers {etcd} --bind-address 127.0.0.1 --secure-port {port} --cert-dir ."
        " --advertise-address 127.0.0.1 --endpoint-reconciler-type none --token-auth-file tokens"
        " --service-account-issuer test --service-account-key-file key --service-account-signing-key-file key"
    )
    wait_until(
        lambda: wait_for_exit(run("kubectl get --raw /readyz").process) == 0,
        "Kubernetes answers",
        60,
        0.5,
    )
    run(
        "kube-controller-manager --kubeconfig config --secure-port 0 --leader-elect=false"
        " --controllers deployment,replicaset,statefulset,serviceaccount"
    )
    return run


def run_steps(run: Callable[[str], Program], lines: list[str]) -> str:
    """Run commands of the page, and return what the last one prints."""

    def has_ended(program: Program) -> bool:
        for pod in (
            run("kubectl get pods -o name --field-selector status.phase=Pending").output().split()
        ):
            wait_for_exit(run(f"kubectl patch {pod} --subresource status -p '{READY}'").process)
        return program.process.poll() is not None

    for line in lines:
        program = run(line)
        if line.startswith("kubectl exec"):
            program.wait_for("does not have a host assigned")  # It has found the container.
            program = run(line.partition(" -- ")[2])
        elif "rollout status" in line:
            wait_until(lambda program=program: has_ended(program), line, 60, 0.1)
        output = program.output()
        assert "Warning" not in output or "rollout undo" in line
    return output


def test_deploy_update_and_roll_back(run, start, command, tmp_path):
    (build, push), deploy, inspect, update, undo, stock = get_doc_commands("Kubernetes")
    folder = shutil.copytree(DEPLOY, tmp_path / "deploy") / "kubernetes"

    def edit(name: str, pattern: str, new: str) -> None:
        text, found = re.subn(pattern, new, (folder / name).read_text())
        assert found
        (folder / name).write_text(text)

    def get_containers(apps: str) -> list[dict]:
        pods = json.loads(run(f"kubectl get pods -o json -l 'app in ({apps})'").output())["items"]
        return [container for pod in pods for container in pod["spec"]["containers"]]

    def wait_for_image(name: str) -> None:
        wait_until(
            lambda: (
                [one["image"] for one in get_containers("worker,singletons,dashboard")]
                == [name] * 5
            ),
            name,
        )

    image = push.split()[-1]
    assert build == f"docker build -t {image} -f deploy/Dockerfile ."  # see test_image.py
    run_steps(run, deploy)
    wait_for_image(image)
    wait_until(lambda: get_containers("redis"), "Redis has a pod")
    worker = start(get_containers("worker")[0]["args"])
    run_steps(run, inspect)
    worker.wait_for("Hello Ann")

    edit("kustomization.yaml", 'newTag: "1"', 'newTag: "2"')
    run_steps(run, update)
    wait_for_image(image.replace(":1", ":2"))
    run_steps(run, undo)
    wait_for_image(image)
    edit("kustomization.yaml", 'newTag: "2"', 'newTag: "1"')

    job = (
        start("""celery -A proj call proj.hello --args '["Bob"]' --countdown 600""")
        .output()
        .strip()
    )
    wait_until(lambda: '"scheduled": 1' in command("status --json"), "the job waits for its time")
    assert worker.terminate() == 0
    edit("worker.yaml", "-P, strategies,", "-P, prefork,")
    edit("worker.yaml", r", --health-socket, [\w/]+|( +)\w+Probe:\n(\1 .*\n)+", "")
    assert run_steps(run, stock).startswith("1 job")
    container = get_containers("worker")[0]
    assert "strategies" not in json.dumps(container)
    start(container["args"]).wait_for(f"[{job}] received")

    edit("kustomization.yaml", "# - scale.yaml", "- scale.yaml")
    assert "kind: ScaledObject" in run("kubectl kustomize deploy/kubernetes").output()
