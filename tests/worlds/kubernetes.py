"""A real Kubernetes API server and controller manager, and a stand-in for the kubelet and DNS.

The stand-in runs the commands of a pod on a host of a `Network`, without an image. Its volumes are directories, whose
paths replace the mount points in commands, variables and files.
"""

import base64
import contextlib
import http.client
import json
import os
import re
import shutil
import ssl
import subprocess
import sys
from pathlib import Path

import pytest

from shardkv.base.units import parse_size
from shardkv.transport.security.certificates import create_authority, issue
from tests.worlds.network import network
from tests.worlds.waiting import first_result, until

CORE = "/api/v1/namespaces/default"
ZONE_LABEL = "topology.kubernetes.io/zone"
CONTROLLERS = "statefulset,deployment,replicaset,serviceaccount"


class Kubernetes:
    """Use `kubernetes_world`."""

    def __init__(self, directory, net):
        self.directory, self.net = directory, net
        self._processes = {}
        """By pod."""
        self._probes = {}

    def start(self):
        here, authority = self.directory, create_authority()
        (here / "ca.pem").write_text(authority.certificate)
        issue(authority, ["127.0.0.1"]).write(here / "api.pem", here / "api.key")
        (here / "tokens").write_text("test,test,1,system:masters\n")
        cluster = {"server": "https://127.0.0.1:6443", "certificate-authority": str(here / "ca.pem")}
        config = {
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": "test"}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        (here / "kubeconfig").write_text(json.dumps(config))
        self._spawn("api-etcd", "desk", ["etcd", "--data-dir=api-etcd"])
        server = f"""kube-apiserver --etcd-servers=http://127.0.0.1:2379 --token-auth-file=tokens --cert-dir=.
            --tls-cert-file=api.pem --tls-private-key-file=api.key --advertise-address={self.net.addresses["desk"]}
            --service-account-key-file=api.pem --service-account-signing-key-file=api.key --watch-cache=false
            --service-account-issuer=test --service-cluster-ip-range=10.90.0.0/24
            --feature-gates=PodTopologyLabelsAdmission=true"""
        self._spawn("api", "desk", server.split())
        until(self._is_up, timeout_s=180, what="the API server")
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        self.api(CORE, json.dumps({"metadata": {"name": "default", "labels": labels}}), method="PUT")
        manager = "kube-controller-manager --kubeconfig=kubeconfig --leader-elect=false --secure-port=0"
        self._spawn("controllers", "desk", [*manager.split(), f"--controllers={CONTROLLERS}"])

    def start_scheduler(self, zones):
        """Schedule pods on machines in these zones. The machines run nothing, and volumes are ignored."""
        room = {"cpu": "8", "memory": "16Gi", "pods": "100"}
        for number, zone in enumerate(zones):
            name = f"machine-{number}"
            metadata = {"name": name, "labels": {"kubernetes.io/hostname": name, ZONE_LABEL: zone}}
            self.api("/api/v1/nodes", json.dumps({"metadata": metadata, "status": {"capacity": room}}))
            self.api(f"/api/v1/nodes/{name}", json.dumps({"spec": {"taints": None}}), method="PATCH")  # "not ready"
        config = {
            "apiVersion": "kubescheduler.config.k8s.io/v1",
            "kind": "KubeSchedulerConfiguration",
            "clientConnection": {"kubeconfig": "kubeconfig"},
            "leaderElection": {"leaderElect": False},
            "profiles": [
                {"plugins": {"multiPoint": {"disabled": [{"name": "VolumeBinding"}, {"name": "VolumeZone"}]}}}
            ],
        }
        (self.directory / "scheduler.json").write_text(json.dumps(config))
        self._spawn("scheduler", "desk", ["kube-scheduler", "--config=scheduler.json", "--secure-port=0"])

    def zone_of(self, pod):
        """Return the zone in the labels of a pod; empty if it has none or does not exist."""
        labels = {each["metadata"]["name"]: each["metadata"]["labels"] for each in self.api(f"{CORE}/pods")["items"]}
        return labels.get(pod, {}).get(ZONE_LABEL, "")

    def _is_up(self):
        assert self._processes["api"][0].poll() is None, "the API server has exited"
        with contextlib.suppress(OSError, AssertionError):
            return self.api(f"{CORE}/services/kubernetes")
        return False

    def api(self, path, body=None, method="POST"):
        """Get an object, or send one as YAML or JSON."""
        context = ssl.create_default_context(cafile=self.directory / "ca.pem")
        with contextlib.closing(http.client.HTTPSConnection("127.0.0.1", 6443, context=context, timeout=60)) as server:
            headers = {
                "Authorization": "Bearer test",
                "Content-Type": "application/merge-patch+json" if method == "PATCH" else "application/yaml",
            }
            server.request(method if body else "GET", path, body, headers)
            response = server.getresponse()
            assert response.status < 300, response.read()
            return json.load(response)

    def helm(self, *arguments, code=0):
        variables = {"PATH": os.environ["PATH"], "HOME": str(self.directory)}
        command = self.net.command("desk", "helm", f"--kubeconfig={self.directory}/kubeconfig", *arguments)
        done = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=180, check=False)
        assert done.returncode == code, done.stderr
        return done.stderr if code else done.stdout

    def pod(self, prefix):
        """Wait until the controllers have created a pod."""

        def found():
            return [pod for pod in self.api(f"{CORE}/pods")["items"] if pod["metadata"]["name"].startswith(prefix)]

        return first_result(found, timeout_s=120, what=f"pod {prefix}")[0]["spec"]

    def run_pod(self, name, host, spec=None, stdout=None):
        spec, address = spec or self.pod(name), self.net.addresses[host]
        volumes = {volume["name"]: self._volume(name, volume) for volume in spec["volumes"]}
        fields = {"metadata.name": name, "status.podIP": address, "spec.nodeName": f"machine-of-{host}"}
        fields[f"metadata.labels['{ZONE_LABEL}']"] = self.zone_of(name)
        for container in spec["containers"]:
            self._run_container(name, host, container, volumes, fields, stdout)
        probes = [each["readinessProbe"]["httpGet"] for each in spec["containers"] if "readinessProbe" in each]
        self._probes[name] = [(address, probe["port"], probe["path"]) for probe in probes]

    def _volume(self, pod, volume):
        """Return the directory of a volume, and the files that Kubernetes puts there."""
        directory = self.directory / "volumes" / volume.get("persistentVolumeClaim", {}).get("claimName", pod)
        files = {}
        if "configMap" in volume:
            files = self.api(f"{CORE}/configmaps/{volume['configMap']['name']}")["data"]
        elif "secret" in volume:
            data = self.api(f"{CORE}/secrets/{volume['secret']['secretName']}")["data"]
            files = {name: base64.b64decode(value).decode() for name, value in data.items()}
        return directory / volume["name"], files, volume.get("secret", {}).get("defaultMode", 0o644)

    def _run_container(self, pod, host, container, volumes, fields, stdout):
        mounts = {mount["mountPath"]: volumes[mount["name"]] for mount in container["volumeMounts"]}
        variables = {}

        def expand(text):
            text = re.sub("|".join(mounts), lambda found: str(mounts[found[0]][0]), text)
            return re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], text)

        for directory, files, mode in mounts.values():
            directory.mkdir(parents=True, exist_ok=True)
            for name, text in files.items():
                (directory / "new").write_text(expand(text) if name.endswith(".toml") else text)
                (directory / "new").chmod(mode)
                (directory / "new").replace(directory / name)
        for variable in container["env"]:
            match variable:
                case {"valueFrom": {"fieldRef": {"fieldPath": path}}}:
                    variables[variable["name"]] = fields[path]
                case {"valueFrom": {"resourceFieldRef": {"resource": "requests.memory"}}}:
                    request = container["resources"]["requests"]["memory"]
                    variables[variable["name"]] = str(parse_size(request + "B"))
                case {"valueFrom": {"configMapKeyRef": {"name": name, "key": key}}}:
                    variables[variable["name"]] = self.api(f"{CORE}/configmaps/{name}")["data"][key]
                case _:
                    variables[variable["name"]] = expand(variable["value"])
        self._spawn(
            pod, host, map(expand, container["command"] + container.get("args", [])), stdout=stdout, **variables
        )

    def run_job(self, spec, code=0, host="desk"):
        """Run a pod to its end. Return its stdout; if it is expected to fail, also its stderr.

        A command that succeeds may write to stderr too, for example that it is waiting.
        """
        output, errors = self.directory / "job-stdout.out", self.directory / "job.out"
        errors.unlink(missing_ok=True)
        with output.open("wb") as stdout:
            self.run_pod("job", host, spec, stdout)
        assert self._processes["job"][-1].wait(180) == code, output.read_text() + errors.read_text()
        return output.read_text() + (errors.read_text() if code else "")

    def execute(self, pod, command, container=0, host="desk"):
        """Like `kubectl exec`."""
        spec = self.pod(pod)
        changed = spec["containers"][container] | {"command": command.split(), "args": []}
        return self.run_job(spec | {"containers": [changed]}, host=host)

    def probe(self, pod):
        """Return the highest status of a pod's readiness probes; None if a port is closed."""
        assert all(process.poll() is None for process in self._processes[pod]), f"{pod} has exited"
        statuses = []
        for address, port, path in self._probes[pod]:
            with contextlib.closing(http.client.HTTPConnection(address, port, timeout=5)) as server:
                try:
                    server.request("GET", path)
                    statuses.append(server.getresponse().status)
                except OSError:
                    return None
        return max(statuses)

    def wait_ready(self, *pods):
        until(lambda: all(self.probe(pod) == 200 for pod in pods), timeout_s=120, what=f"readiness of {pods}")

    def _spawn(self, name, host, command, *, stdout=None, **variables):
        variables["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        with (self.directory / f"{name}.out").open("ab") as output:
            process = subprocess.Popen(
                self.net.command(host, *command),
                env=variables,
                cwd=self.directory,
                stdout=stdout or output,
                stderr=output,
            )
        self._processes.setdefault(name, []).append(process)

    def kill(self, pod):
        for process in self._processes.pop(pod):
            process.kill()
            process.wait(30)

    def close(self):
        for name in list(self._processes):
            self.kill(name)


@contextlib.contextmanager
def kubernetes_world(directory, hosts):
    """The control plane and the test run on a further host, `desk`."""
    if not all(map(shutil.which, ("helm", "kube-apiserver", "kube-controller-manager", "etcd", "etcdctl"))):
        pytest.skip("needs etcd, etcdctl, Helm and Kubernetes 1.34; on conda-forge: kubernetes-helm, kubernetes-server")
    with network(directory, [*hosts, "desk"], subnet=89) as net, net.inside("desk"):
        world = Kubernetes(directory, net)
        try:
            world.start()
            yield world
        except BaseException as error:
            for file in sorted(directory.glob("*.out")):
                error.add_note(f"--- {file.name}\n{file.read_text()[-700:]}")
            raise
        finally:
            world.close()
