"""What a pod gets from Kubernetes: its manifest, its environment variables and an API server."""

import base64
import http.server
import json
import pathlib
import ssl
import threading
import uuid
from typing import Any

import yaml
from helm_python import Chart
from processes import run

ROOT = pathlib.Path(__file__).parent.parent.parent
NAMESPACE, RELEASE = "default", "mokv"
TOKEN = "a-token"
SECRETS = f"/api/v1/namespaces/{NAMESPACE}/secrets/"
ACCOUNT_MOUNT = "/var/run/secrets/kubernetes.io/serviceaccount"


class Api:
    """A fake Kubernetes API server that serves one StatefulSet and stores Secrets for authorized clients."""

    def __init__(self, host: str, work: pathlib.Path) -> None:
        self.replicas, self.work = 0, work
        self.secrets: dict[str, Any] = {}
        self.account = work / "serviceaccount"
        self.account.mkdir()
        certificate, key = self.account / "ca.crt", work / "key.pem"
        request = ["req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "1", "-subj", "/CN=kubernetes"]
        extensions = ["-addext", f"subjectAltName=IP:{host}", "-addext", "basicConstraints=critical,CA:FALSE"]
        run("openssl", *request, *extensions, "-keyout", str(key), "-out", str(certificate))
        (self.account / "token").write_text(TOKEN)
        work.chmod(0o755)
        api = self

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                stateful_set = {"metadata": {"name": RELEASE}, "spec": {"replicas": api.replicas}}
                objects = {f"/apis/apps/v1/namespaces/{NAMESPACE}/statefulsets/{RELEASE}": stateful_set, **api.secrets}
                self.answer(objects.get(self.path))

            def do_PATCH(self) -> None:
                secret = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
                api.secrets[self.path.partition("?")[0]] = secret
                self.answer(secret)

            def answer(self, found: object) -> None:
                if self.headers["Authorization"] != f"Bearer {TOKEN}":
                    return self.send_error(401)
                if not found:
                    return self.send_error(404)
                body = json.dumps(found).encode()
                self.send_response(200)
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                self.wfile.write(body)

            def log_message(self, format: str, *args: object) -> None:
                pass

        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(certificate, key)
        self.server = http.server.ThreadingHTTPServer((host, 0), Handler)
        self.server.socket = context.wrap_socket(self.server.socket, server_side=True)
        self.host, self.port = host, self.server.server_address[1]
        threading.Thread(target=self.server.serve_forever, daemon=True).start()

    def mount(self, secret: str, path: str) -> str:
        """Writes a Secret's entries to a folder, and returns the mount that puts the folder at `path`."""
        folder = self.work / secret
        if not folder.exists():
            folder.mkdir()
            for entry, data in self.secrets[SECRETS + secret]["data"].items():
                (folder / entry).write_bytes(base64.b64decode(data))
        return f"{folder}:{path}:ro"

    def mounts(self, pod: dict[str, Any]) -> list[str]:
        """Returns the mounts of a pod's service account and Secrets."""
        paths = {mount["name"]: mount["mountPath"] for mount in pod["containers"][0].get("volumeMounts", [])}
        secrets = [self.mount(one["secret"]["secretName"], paths[one["name"]]) for one in pod.get("volumes", [])]
        return [f"{self.account}:{ACCOUNT_MOUNT}:ro", *secrets]


def rendered(template: str) -> dict[str, Any]:
    """Returns the last manifest that one of the chart's templates renders with the default values."""
    manifests = Chart.load(str(ROOT / "deploy" / "mokv")).render({}, name=RELEASE, namespace=NAMESPACE)
    return list(yaml.safe_load_all(manifests[f"mokv/templates/{template}"]))[-1]


def environment(container: dict[str, Any], pod: str, api: Api) -> dict[str, str]:
    """Returns the container's environment variables, with references resolved as a kubelet resolves them."""
    variables = {"KUBERNETES_SERVICE_HOST": api.host, "KUBERNETES_SERVICE_PORT": str(api.port)}
    fields = {
        "metadata.name": pod,
        "metadata.uid": str(uuid.uuid4()),
        "metadata.labels['topology.kubernetes.io/zone']": "",
    }
    for variable in container.get("env", []):
        field = variable.get("valueFrom", {}).get("fieldRef", {}).get("fieldPath")
        value = fields[field] if field else variable["value"]
        for known, text in variables.items():
            value = value.replace(f"$({known})", text)
        variables[variable["name"]] = value
    return variables
