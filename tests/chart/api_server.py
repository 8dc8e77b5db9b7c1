"""A fake Kubernetes API server that serves a release's objects to Helm's `lookup` function in upgrade tests."""

import http.server
import json
import threading
from typing import Any

from helm_python import Chart, Config

# The kinds that the chart looks up, by API version.
KINDS = {"apps/v1": ["StatefulSet"], "v1": ["PersistentVolumeClaim", "Secret"]}
MISSING = {"kind": "Status", "apiVersion": "v1", "status": "Failure", "reason": "NotFound", "code": 404}


def discovery(version: str) -> dict[str, Any]:
    """Returns the page from which Helm learns the paths of an API version's kinds."""
    resources = [
        {"name": f"{kind.lower()}s", "singularName": kind.lower(), "namespaced": True, "kind": kind, "verbs": ["get"]}
        for kind in KINDS[version]
    ]
    return {"kind": "APIResourceList", "apiVersion": "v1", "groupVersion": version, "resources": resources}


class ApiServer:
    """A fake API server that listens on a free loopback port until the process exits."""

    def __init__(self) -> None:
        self.stateful_set: dict[str, Any] | None = None
        self.read_replicas: dict[str, Any] | None = None
        # Objects that outlive a release, by the end of their path, such as secrets/mokv-key.
        self.kept: dict[str, dict[str, Any]] = {}
        api = self

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                found = api.find(self.path.split("?")[0])
                body = json.dumps(found or MISSING).encode()
                self.send_response(200 if found else 404)
                self.send_header("Content-Type", "application/json")
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                self.wfile.write(body)

            def log_message(self, format: str, *args: object) -> None:
                pass

        server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        address = {"server": f"http://127.0.0.1:{server.server_port}"}
        kubeconfig = {
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "test",
            "clusters": [{"name": "test", "cluster": address}],
            "users": [{"name": "test", "user": {}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        }
        self.config = Config(kubeconfig_content=json.dumps(kubeconfig), namespace="default")

    def find(self, path: str) -> dict[str, Any] | None:
        if path in ("/apis/apps/v1", "/api/v1"):
            return discovery(path.split("/", 2)[2])
        objects = {"statefulsets/mokv": self.stateful_set, "statefulsets/mokv-replica": self.read_replicas, **self.kept}
        return objects.get(path.partition("/namespaces/default/")[2])

    def render(self, chart: Chart, values: dict[str, Any]) -> dict[str, str]:
        """Renders the chart as an upgrade of the release named mokv."""
        return self.config.render(chart, values, name="mokv", namespace="default", is_upgrade=True)
