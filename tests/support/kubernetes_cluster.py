"""A real Kubernetes with one node, in its rootless mode on a ``SealedHost``.

It has no cgroups, and so no limits for pods, and no kube-proxy, which headless Services don't need. An image with torch
would take minutes to build, so the runtime mounts /usr and this Python environment into each container instead.
"""

from __future__ import annotations

import json
import os
import secrets
import shutil
import subprocess
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml

from support.container_images import MOUNTS, pause_image, seamark_image
from support.requirements import require
from support.sealed_host import PATH, SYSTEM, SealedHost
from support.standalone import wait_for

Resource = dict[str, Any]

PROGRAMS = (
    *("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubelet", "kubectl", "coredns"),
    *("containerd", "containerd-shim-runc-v2", "ctr", "runc"),
)
IMAGE = "localhost/seamark:test"
PAUSE_IMAGE = "localhost/pause:test"
NODE = "node"
ADDRESS = "10.88.0.1"
"""The node's address on the bridge of the pods."""
PATIENCE = 300.0

HOME = "/var/lib/cluster"
LOGS = "/var/log/cluster"
KUBECONFIG = f"{HOME}/kubeconfig"
CERTIFICATE = f"{HOME}/server.crt"
KEY = f"{HOME}/server.key"
CNI_PLUGINS = Path("/opt/cni/bin")

CONTAINERD = f"""
version = 2
[plugins."io.containerd.internal.v1.opt"]
path = "{HOME}/opt"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{PAUSE_IMAGE}"
disable_cgroup = true
disable_apparmor = true
disable_hugetlb_controller = true
restrict_oom_score_adj = true
[plugins."io.containerd.grpc.v1.cri".containerd]
snapshotter = "native"
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
base_runtime_spec = "{HOME}/container.json"
[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "{CNI_PLUGINS}"
conf_dir = "{HOME}/cni"
"""
POD_NETWORK = {
    "cniVersion": "1.0.0",
    "name": "pods",
    "plugins": [
        {
            "type": "bridge",
            "bridge": "cni0",
            "ipam": {"type": "host-local", "ranges": [[{"subnet": "10.88.0.0/24", "rangeStart": "10.88.0.10"}]]},
        }
    ],
}
KUBELET = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "featureGates": {"KubeletInUserNamespace": True},
    "failCgroupV1": False,
    "failSwapOn": False,
    "cgroupsPerQOS": False,
    "enforceNodeAllocatable": [],
    "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock",
    "volumePluginDir": f"{HOME}/volume-plugins",
    "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
    "authorization": {"mode": "AlwaysAllow"},
    "clusterDNS": [ADDRESS],
    "clusterDomain": "cluster.local",
    "resolvConf": "",
    "makeIPTablesUtilChains": False,
    # What else runs on the machine must not evict a pod or an image.
    "imageGCHighThresholdPercent": 100,
    "evictionHard": {"nodefs.available": "0%", "imagefs.available": "0%"},
}
COREFILE = f"""
cluster.local {{
    errors
    kubernetes {{
        kubeconfig {KUBECONFIG} test
        ttl 30
    }}
    cache 30
}}
. {{
    template ANY ANY {{
        rcode NXDOMAIN
    }}
}}
"""
"""Answers are cached for 30 s, as in many clusters, so the name of a new pod may lead to the old one."""


def cni_plugins() -> Path | None:
    """The directory of the CNI plugins: Debian's, which may be unpacked anywhere, or the usual one."""
    prefix = Path(shutil.which("containerd") or "/usr/bin/containerd").parents[1]
    return next((path for path in (prefix / "lib/cni", CNI_PLUGINS) if (path / "bridge").exists()), None)


def require_kubernetes() -> None:
    """Skips the test if no cluster can start here."""
    missing = [program for program in PROGRAMS if not shutil.which(program)]
    missing += [] if cni_plugins() else ["the CNI plugins"]
    require(not missing, f"missing {', '.join(missing)}: scripts/provision.sh kubernetes")
    require(os.geteuid() == 0, "needs root, to give a user namespace its users")
    require(shutil.which("ip", path=PATH) and shutil.which("openssl", path=PATH), "needs iproute2 and openssl")


@dataclass(eq=False)
class Pod:
    """A pod as the API server last described it. A replacement has another UID, and is another ``Pod``."""

    resource: Resource
    log: Path
    is_deleted: bool = False
    follower: subprocess.Popen[str] | None = None
    """The ``kubectl logs`` that writes the log."""

    @property
    def name(self) -> str:
        return self.resource["metadata"]["name"]

    @property
    def labels(self) -> dict[str, str]:
        return self.resource["metadata"]["labels"]

    @property
    def phase(self) -> str:
        return self.resource["status"]["phase"]

    @property
    def has_ended(self) -> bool:
        return self.phase in ("Succeeded", "Failed")

    @property
    def is_ready(self) -> bool:
        conditions = self.resource["status"].get("conditions", [])
        return any(each["type"] == "Ready" and each["status"] == "True" for each in conditions)

    @property
    def restarts(self) -> int:
        """How often the kubelet has restarted one of its containers."""
        status = self.resource["status"]
        containers = status.get("initContainerStatuses", []) + status.get("containerStatuses", [])
        return sum(container["restartCount"] for container in containers)

    @property
    def exit_code(self) -> int | None:
        (container,) = self.resource["status"].get("containerStatuses", [{"state": {}}])
        return container["state"].get("terminated", {}).get("exitCode")

    @property
    def output(self) -> str:
        """What its container has printed, even if the pod is deleted."""
        return self.log.read_text() if self.log.exists() else ""

    @property
    def is_output_complete(self) -> bool:
        return self.follower is not None and self.follower.poll() is not None


class Cluster:
    """The programs of Kubernetes on a host. ``pods`` has all pods that there have been, from the oldest on."""

    def __init__(self, host: SealedHost) -> None:
        self.host = host
        self.pods: list[Pod] = []
        self._daemons: dict[str, subprocess.Popen[str]] = {}

    def start(self, workspace: Mapping[str, Path]) -> None:
        """Starts the cluster. The working directory of ``IMAGE`` gets these files."""
        self._set_up_host()
        self._start_control_plane()
        self._start_runtime()
        self._import(pause_image(PAUSE_IMAGE))
        self._import(seamark_image(IMAGE, workspace))
        self._start_node()
        events = ("kubectl", "get", "pods", "--watch", "--output-watch-events", "--output=json")
        self._daemons["watch"] = self.host.start(*events, stdout=subprocess.PIPE)
        threading.Thread(target=self._watch_pods, daemon=True).start()

    def _set_up_host(self) -> None:
        self.host.run("hostname", NODE)
        network = ["link set lo up", "link add cni0 type bridge", f"address add {ADDRESS}/24 dev cni0"]
        # Without an address of its own, the bridge would take that of a pod, and lose it with the pod.
        network += ["link set cni0 address 02:00:00:00:00:01 up"]
        self.host.run("ip", "-batch", "-", text="\n".join(network) + "\n")
        self.host.run("mkdir", "-p", LOGS)
        self.host.write("/etc/hosts", f"127.0.0.1 localhost\n{ADDRESS} {NODE}\n")
        self.host.write("/etc/resolv.conf", "nameserver 127.0.0.1\n")
        self.host.write("/etc/passwd", "root:x:0:0::/root:/bin/sh\n")

    def _start_control_plane(self) -> None:
        token = secrets.token_hex(16)
        server = f"https://{ADDRESS}:6443"
        self.host.write(f"{HOME}/tokens", f"{token},admin,1,system:masters\n")
        kubeconfig = {
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "test",
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
            "clusters": [{"name": "test", "cluster": {"server": server, "certificate-authority": CERTIFICATE}}],
            "users": [{"name": "admin", "user": {"token": token}}],
        }
        self.host.write(KUBECONFIG, yaml.safe_dump(kubeconfig))
        self.host.run(
            *("openssl", "req", "-config", "/dev/null", "-x509", "-newkey", "rsa:2048", "-nodes"),
            *("-subj", f"/CN={NODE}", "-addext", f"subjectAltName=IP:{ADDRESS}", "-keyout", KEY, "-out", CERTIFICATE),
        )
        self._start_daemon("etcd", f"--data-dir={HOME}/etcd")
        self._start_daemon(
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:2379",
            f"--advertise-address={ADDRESS}",
            "--service-cluster-ip-range=10.96.0.0/24",
            f"--tls-cert-file={CERTIFICATE}",
            f"--tls-private-key-file={KEY}",
            f"--token-auth-file={HOME}/tokens",
            "--authorization-mode=RBAC",
            f"--service-account-key-file={KEY}",
            f"--service-account-signing-key-file={KEY}",
            f"--service-account-issuer={server}",
            "--kubelet-preferred-address-types=InternalIP",
        )
        self._wait_for_success("kubectl", "get", "--raw=/readyz")
        client = (f"--kubeconfig={KUBECONFIG}", "--leader-elect=false", "--secure-port=0")
        self._start_daemon("kube-scheduler", *client)
        self._start_daemon(
            "kube-controller-manager",
            *client,
            f"--root-ca-file={CERTIFICATE}",
            f"--service-account-private-key-file={KEY}",
            f"--flex-volume-plugin-dir={HOME}/volume-plugins",
        )
        self.host.write(f"{HOME}/Corefile", COREFILE)
        self._start_daemon("coredns", "-conf", f"{HOME}/Corefile")

    def _start_runtime(self) -> None:
        self.host.write(f"{HOME}/cni/pods.conflist", json.dumps(POD_NETWORK))
        self.host.write(f"{HOME}/containerd.toml", CONTAINERD)
        self.host.write(f"{HOME}/container.json", json.dumps(self._base_container()))
        self._start_daemon("containerd", f"--config={HOME}/containerd.toml")
        self._wait_for_success("ctr", "version")

    def _base_container(self) -> Resource:
        """The runtime's default container, with the mounts that stand in for the content of the image."""
        container = json.loads(self.host.run("ctr", "oci", "spec"))
        del container["process"]["rlimits"]
        del container["linux"]["cgroupsPath"]
        container["mounts"] = [mount for mount in container["mounts"] if mount["destination"] != "/run"]
        for path in map(str, (*SYSTEM, *MOUNTS)):
            container["mounts"].append({"destination": path, "source": path, "options": ["rbind", "ro"]})
        return container

    def _import(self, archive: bytes) -> None:
        self.host.write(f"{HOME}/image.tar", archive)
        self.host.run("ctr", "--namespace=k8s.io", "images", "import", "--snapshotter=native", f"{HOME}/image.tar")

    def _start_node(self) -> None:
        self.host.write(f"{HOME}/kubelet.yaml", yaml.safe_dump(KUBELET))
        options = (f"--config={HOME}/kubelet.yaml", f"--kubeconfig={KUBECONFIG}", f"--node-ip={ADDRESS}")
        self._start_daemon("kubelet", *options)
        self._wait_for_success("kubectl", "wait", "--for=condition=Ready", f"node/{NODE}")
        self._wait_for_success("kubectl", "get", "serviceaccount", "default")

    def _start_daemon(self, program: str, *arguments: str) -> None:
        with self.host.path(f"{LOGS}/{program}.log").open("w") as log:
            self._daemons[program] = self.host.start(program, *arguments, stdout=log, stderr=log)

    def _wait_for_success(self, *command: str) -> None:
        self.wait_for(" ".join(command), lambda: self.host.attempt(*command).returncode == 0)

    def _watch_pods(self) -> None:
        by_uid: dict[str, Pod] = {}
        with self._daemons["watch"].stdout as events:
            for event in map(json.loads, events):
                uid = event["object"]["metadata"]["uid"]
                if uid not in by_uid:
                    by_uid[uid] = Pod(event["object"], self.host.path(f"{LOGS}/{uid}.pod"))
                    self.pods.append(by_uid[uid])
                pod = by_uid[uid]
                pod.resource = event["object"]
                pod.is_deleted = event["type"] == "DELETED"
                if pod.phase != "Pending" and not pod.follower:
                    with pod.log.open("w") as log:
                        pod.follower = self.host.start("kubectl", "logs", "--follow", pod.name, stdout=log, stderr=log)

    def wait_for[T](self, what: str, condition: Callable[[], T | None]) -> T:
        """The first true value of the condition. Fails at once if a daemon has ended, or a container has restarted."""

        def checked() -> T | None:
            ended = [name for name, process in self._daemons.items() if process.poll() is not None]
            assert not ended, f"{', '.join(ended)} ended during the wait for {what}"
            restarted = [pod.name for pod in self.pods if pod.restarts]
            assert not restarted, f"{', '.join(restarted)} restarted during the wait for {what}"
            return condition()

        return wait_for(what, checked, PATIENCE)

    def kubectl(self, *arguments: str, text: str = "") -> str:
        """The output of ``kubectl``, which must succeed."""
        return self.host.run("kubectl", *arguments, text=text)

    def apply(self, files: Sequence[Path], kustomization: Resource) -> None:
        """Applies files or kustomizations of the checkout, with the changes that this kustomization makes."""
        overlay = f"{HOME}/overlay-{secrets.token_hex(4)}"
        for source in files:
            for file in source.glob("*") if source.is_dir() else [source]:
                self.host.write(f"{overlay}/{file.relative_to(source.parent)}", file.read_bytes())
        resources = [source.name for source in files]
        self.host.write(f"{overlay}/kustomization.yaml", yaml.safe_dump({"resources": resources, **kustomization}))
        self.kubectl("apply", "--kustomize", overlay)

    def add_volume(self, name: str, access: str) -> Path:
        """Adds a PersistentVolume that any claim with this access mode can take, and returns its directory."""
        directory = f"{HOME}/volumes/{name}"
        self.host.run("mkdir", "-p", directory)
        on_node = {"key": "kubernetes.io/hostname", "operator": "In", "values": [NODE]}
        spec = {
            "capacity": {"storage": "1Ti"},
            "accessModes": [access],
            # Unlike hostPath, this type gets the pod's fsGroup, as a cloud's disk does.
            "local": {"path": directory},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_node]}]}},
        }
        self.create({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": spec})
        return self.host.path(directory)

    def create(self, resource: Resource) -> None:
        self.kubectl("create", "--filename=-", text=json.dumps(resource))

    def delete(self, pod: Pod) -> None:
        self.kubectl("delete", "pod", pod.name, "--wait=false")

    def delete_without_grace(self, pod: Pod) -> None:
        self.kubectl("delete", "pod", pod.name, "--wait=false", "--grace-period=0", "--force")

    def evict(self, pod: Pod) -> None:
        """Uses the Eviction API, as ``kubectl drain`` and autoscalers do."""
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod.name}}
        address = f"/api/v1/namespaces/default/pods/{pod.name}/eviction"
        self.kubectl("create", f"--raw={address}", "--filename=-", text=json.dumps(eviction))

    def report(self) -> str:
        """What helps to understand a failure."""
        parts = [f"\n--- {log.name}\n{log.read_text()[-1500:]}" for log in self.host.path(LOGS).glob("*.log")]
        parts.append(self.host.attempt("kubectl", "get", "events,pods", "--request-timeout=20s").stdout)
        parts += [f"--- {pod.name}: {pod.phase}, exit code {pod.exit_code}\n{pod.output[-8000:]}" for pod in self.pods]
        return "\n".join(parts)


@contextmanager
def kubernetes(home: Path, workspace: Mapping[str, Path]) -> Iterator[Cluster]:
    """A cluster that is ready for pods. At its end it prints its report, which pytest shows for a failed test."""
    shown = dict(MOUNTS)
    shown |= {Path("/opt/bin", program): Path(str(shutil.which(program))) for program in PROGRAMS}
    shown[CNI_PLUGINS] = cni_plugins()
    env = {"PATH": f"/opt/bin:{PATH}", "HOME": "/root", "KUBECONFIG": KUBECONFIG}
    with SealedHost(home, shown, env) as host:
        cluster = Cluster(host)
        try:
            cluster.start(workspace)
            yield cluster
        finally:
            print(cluster.report())
