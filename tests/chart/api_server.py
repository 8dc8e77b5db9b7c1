"""A fake Kubernetes API server that serves a release's StatefulSets to Helm's `lookup` function in upgrade tests."""

import http.server
import json
import threading
from typing import Any

from helm_python import Chart, Config

KIND = {
    "name": "statefulsets",
    "singularName": "statefulset",
    "namespaced": True,
    "kind": "StatefulSet",
    "verbs": ["get"],
}
GROUP = {"kind": "APIResourceList", "apiVersion": "v1", "groupVersion": "apps/v1", "resources": [KIND]}
MISSING = {"kind": "Status", "apiVersion": "v1", "status": "Failure", "reason": "NotFound", "code": 404}


class ApiServer:
    """A fake API server that listens on a free loopback port until the process exits."""

    def __init__(self) -> None:
        self.stateful_set: dict[str, Any] | None = None
        self.read_replicas: dict[str, Any] | None = None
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
        if path == "/apis/apps/v1":
            return GROUP
        name = path.removeprefix("/apis/apps/v1/namespaces/default/statefulsets/")
        return {"mokv": self.stateful_set, "mokv-replica": self.read_replicas}.get(name)

    def render(self, chart: Chart, values: dict[str, Any]) -> dict[str, str]:
        """Renders the chart as an upgrade of the release named mokv."""
        return self.config.render(chart, values, name="mokv", namespace="default", is_upgrade=True)
