"""A real one-node Kubernetes cluster with containerd, and a registry, on a test node.

kube-proxy and DNS do not run, and the bridge plugin enforces no network policy. The node has no
cgroup controllers, so memory limits have no effect.
"""

import json
import subprocess
from ipaddress import ip_interface
from typing import Any

from tests.deployment.engine import IDLE_IMAGE, DockerEngine
from tests.deployment.node import ADDRESS, CA_CERT, CERT, ENVIRONMENT, KEY
from tests.support.programs import TOOLSETS, find_program

_KUBECONFIG = ENVIRONMENT["KUBECONFIG"]
_SIGNING_KEY = "/run/pki/service-accounts.key"
_ETCD_URL = "http://127.0.0.1:2379"
_PAUSE_IMAGE = "registry.example.com/pause:1"
# Not the default, because dockerd would use the containerd at that socket instead of its own.
_RUNTIME_SOCKET = "/run/cri/containerd.sock"

_CONTAINERD = f"""\
version = 2
state = "/run/cri"
grpc.address = "{_RUNTIME_SOCKET}"

[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{_PAUSE_IMAGE}"
restrict_oom_score_adj = true  # a lower score would need CAP_SYS_RESOURCE
disable_cgroup = true
disable_apparmor = true
cni.bin_dir = "/usr/lib/cni"
"""
_JSON_FILES = {
    _KUBECONFIG: {
        "apiVersion": "v1",
        "kind": "Config",
        "current-context": "test",
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
        "users": [{"name": "admin", "user": {"client-certificate": CERT, "client-key": KEY}}],
        "clusters": [
            {
                "name": "test",
                "cluster": {"server": f"https://{ADDRESS}:6443", "certificate-authority": CA_CERT},
            }
        ],
    },
    "/etc/cni/net.d/10-pods.conflist": {
        "cniVersion": "1.0.0",
        "name": "pods",
        "plugins": [
            {
                "type": "bridge",
                "bridge": "cni0",
                # The plugin reserves the subnet's first address, which is the node's.
                "ipam": {
                    "type": "host-local",
                    "subnet": str(ip_interface(f"{ADDRESS}/24").network),
                },
            }
        ],
    },
    "/run/registry.json": {
        "version": "0.1",
        "storage": {"filesystem": {"rootdirectory": "/var/lib/registry"}},
        "http": {"addr": f"{ADDRESS}:443", "tls": {"certificate": CERT, "key": KEY}},
    },
    "/run/kubelet.json": {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "containerRuntimeEndpoint": f"unix://{_RUNTIME_SOCKET}",
        "authentication": {"x509": {"clientCAFile": CA_CERT}},
        # Fail instead of trying to change a kernel setting. See node.sh.
        "protectKernelDefaults": True,
        "oomScoreAdj": 0,
        "cgroupsPerQOS": False,
        "enforceNodeAllocatable": [],
        # The machine's swap, memory and disk are no reason to refuse or evict a pod.
        "failSwapOn": False,
        "localStorageCapacityIsolation": False,
        "evictionHard": {"memory.available": "0%"},
        "imageGCHighThresholdPercent": 100,
    },
}
_API_SERVER = (
    f"--etcd-servers={_ETCD_URL}",
    f"--bind-address={ADDRESS}",
    f"--advertise-address={ADDRESS}",
    f"--tls-cert-file={CERT}",
    f"--tls-private-key-file={KEY}",
    f"--client-ca-file={CA_CERT}",
    "--authorization-mode=RBAC",
    f"--kubelet-client-certificate={CERT}",
    f"--kubelet-client-key={KEY}",
    f"--service-account-key-file={_SIGNING_KEY}",
    f"--service-account-signing-key-file={_SIGNING_KEY}",
    "--service-account-issuer=https://kubernetes.default.svc",
    "--service-cluster-ip-range=10.78.0.0/24",
)
_CONTROL_PLANE_CLIENT = (f"--kubeconfig={_KUBECONFIG}", "--leader-elect=false", "--secure-port=0")
_CONTROLLER_MANAGER = (
    *_CONTROL_PLANE_CLIENT,
    f"--root-ca-file={CA_CERT}",
    "--node-monitor-grace-period=1h",  # a busy machine must not make the node count as lost
)


class Cluster:
    """A cluster whose node is ready. It runs until the test node ends."""

    def __init__(self, docker: DockerEngine) -> None:
        self.node = node = docker.node
        node.add_programs(*map(find_program, TOOLSETS["kubernetes"].programs))
        for path, document in _JSON_FILES.items():
            node.write(path, json.dumps(document))
        node.write("/run/containerd.toml", _CONTAINERD)
        node.run("openssl", "genrsa", "-out", _SIGNING_KEY, "2048")

        etcd = node.spawn("etcd", "--data-dir=/var/lib/etcd")
        registry = node.spawn("docker-registry", "serve", "/run/registry.json")
        containerd = node.spawn("containerd", "--config=/run/containerd.toml")
        etcd.wait_until(lambda: node.is_listening(2379), "etcd listens")
        api_server = node.spawn("kube-apiserver", *_API_SERVER)
        registry.wait_until(lambda: node.is_listening(443), "the registry listens")
        docker.run("tag", IDLE_IMAGE, _PAUSE_IMAGE)
        docker.run("push", _PAUSE_IMAGE)
        containerd.wait_until(lambda: node.succeeds("test", "-S", _RUNTIME_SOCKET), "its socket")
        api_server.wait_until(self._is_api_ready, "the API server is ready")

        node.spawn("kube-controller-manager", *_CONTROLLER_MANAGER)
        node.spawn("kube-scheduler", *_CONTROL_PLANE_CLIENT)
        kubelet = node.spawn(
            *("kubelet", "--config=/run/kubelet.json"),
            *(f"--kubeconfig={_KUBECONFIG}", f"--node-ip={ADDRESS}"),
        )
        kubelet.wait_until(self._is_node_ready, "the node is ready")

    def kubectl(self, *arguments: str, **options: Any) -> subprocess.CompletedProcess[str]:
        """Run kubectl as the administrator, with the options of `Node.run`."""
        return self.node.run("kubectl", *arguments, **options)

    def signal_container(self, container_id: str, name: str) -> None:
        runtime = ("ctr", f"--address={_RUNTIME_SOCKET}", "--namespace=k8s.io")
        self.node.run(*runtime, "task", "kill", f"--signal={name}", container_id)

    def _is_api_ready(self) -> bool:
        return self.node.succeeds("kubectl", "get", "--raw=/readyz")

    def _is_node_ready(self) -> bool:
        return self.node.succeeds("kubectl", "wait", "--for=condition=Ready", "node/node")
