"""A real Kubernetes control plane without machines: it admits and creates pods, but does not run them."""

import secrets
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import yaml

from deploy.servers.ports import HOST, free_port, is_free
from deploy.servers.process import ServerProcess, clean_environment, run_tool
from tests.support.fixtures import require_tool


@contextmanager
def control_plane(folder: Path, certificate: Path) -> Iterator[dict[str, str]]:
    """Run etcd, the API server and the controllers, and yield an environment in which kubectl reaches only them."""
    programs = {name: require_tool(name) for name in ("kubectl", "etcd", "kube-apiserver", "kube-controller-manager")}
    etcd_port, api_port, token = free_port(), free_port(), secrets.token_hex(16)
    etcd_url, key, file = f"http://{HOST}:{etcd_port}", certificate.with_name("key.pem"), folder / "kubeconfig"
    cluster = {"server": f"https://{HOST}:{api_port}", "certificate-authority": str(certificate)}
    kubeconfig = {
        "clusters": [{"name": "test", "cluster": cluster}],
        "users": [{"name": "test", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        "current-context": "test",
    }
    file.write_text(yaml.safe_dump(kubeconfig), encoding="utf-8")
    (folder / "tokens.csv").write_text(f"{token},test,test,system:masters\n", encoding="utf-8")
    environment = clean_environment(folder)
    # kubectl supports only servers of nearly its own version, so prefer the one beside the server.
    environment |= {"KUBECONFIG": str(file), "PATH": f"{Path(programs['kube-apiserver']).parent}:{environment['PATH']}"}

    def responds(path: str) -> bool:
        return bool(run_tool(["kubectl", "get", "--raw", path], environment=environment, folder=folder))

    etcd = [
        f"--listen-client-urls={etcd_url}",
        f"--advertise-client-urls={etcd_url}",
        f"--listen-peer-urls=http://{HOST}:{free_port()}",
    ]
    api = [
        f"--etcd-servers={etcd_url}",
        f"--bind-address={HOST}",
        f"--advertise-address={HOST}",
        "--endpoint-reconciler-type=none",  # it refuses a loopback address
        f"--secure-port={api_port}",
        f"--tls-cert-file={certificate}",
        f"--tls-private-key-file={key}",
        "--token-auth-file=tokens.csv",
        "--authorization-mode=RBAC",
        "--service-cluster-ip-range=10.96.0.0/16",
        "--service-account-issuer=https://localhost",
        f"--service-account-key-file={certificate}",
        f"--service-account-signing-key-file={key}",
    ]
    controllers = [f"--kubeconfig={file}", "--secure-port=0", "--leader-elect=false"]
    with ExitStack() as stack:
        for name, options, port, is_ready in (
            ("etcd", etcd, etcd_port, lambda: not is_free(etcd_port)),
            ("kube-apiserver", api, api_port, lambda: responds("/readyz")),
            (
                "kube-controller-manager",
                controllers,
                0,
                lambda: responds("/api/v1/namespaces/default/serviceaccounts/default"),
            ),
        ):
            command = [programs[name], *options]
            server = ServerProcess(name, command, folder=folder, port=port, is_ready=is_ready, start_timeout_s=120)
            stack.callback(server.kill)
            server.start()
        yield environment
