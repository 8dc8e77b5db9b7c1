# Runs a three-node cluster with Prometheus and Grafana on one machine:
#
#   docker compose up --build
#   docker compose exec mokv-0 /mokv set greeting hello
#
# Prometheus is at http://localhost:9090. Grafana shows the "mökv" dashboard at http://localhost:3000 without a login.
x-node: &node
  image: mokv:0.1.0
  build: .
  command: [serve]
  restart: unless-stopped
  read_only: true
  user: "65532:65532"
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  stop_grace_period: 20s
  depends_on:
    volumes:
      condition: service_completed_successfully

x-environment: &environment
  MOKV_DATA_DIR: /var/lib/mokv/data
  MOKV_BIND_ADDR: 0.0.0.0:8401
  MOKV_RETRY_JOIN: mokv-0:8401,mokv-1:8401,mokv-2:8401
  MOKV_BOOTSTRAP_EXPECT: "3"
  # The published ports are on loopback, but every container of this project has full access. To secure the cluster, run
  # `mokv cert create-key cluster.key`, mount that file in each node so that user 65532 can read it, and replace the next
  # line with MOKV_CLUSTER_KEY_FILE. See docs/security.md.
  MOKV_INSECURE: "true"

services:
  # Change the owner of the data volumes, because new volumes belong to root and the nodes run unprivileged.
  volumes:
    image: busybox:1.37
    command: [chown, "65532:65532", /0, /1, /2]
    volumes: ["data-0:/0", "data-1:/1", "data-2:/2"]

  mokv-0:
    <<: *node
    environment: {<<: *environment, MOKV_NODE_NAME: mokv-0, MOKV_ADVERTISE_ADDR: mokv-0}
    ports: ["127.0.0.1:8400:8400"]
    volumes: ["data-0:/var/lib/mokv"]
  mokv-1:
    <<: *node
    environment: {<<: *environment, MOKV_NODE_NAME: mokv-1, MOKV_ADVERTISE_ADDR: mokv-1}
    ports: ["127.0.0.1:8410:8400"]
    volumes: ["data-1:/var/lib/mokv"]
  mokv-2:
    <<: *node
    environment: {<<: *environment, MOKV_NODE_NAME: mokv-2, MOKV_ADVERTISE_ADDR: mokv-2}
    ports: ["127.0.0.1:8420:8400"]
    volumes: ["data-2:/var/lib/mokv"]

  prometheus:
    image: prom/prometheus:v3.5.0
    command: [--config.file=/etc/prometheus/prometheus.yaml, --storage.tsdb.retention.time=7d]
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - ./deploy/prometheus/prometheus.yaml:/etc/prometheus/prometheus.yaml:ro
      - ./deploy/mokv/files/rules.yaml:/etc/prometheus/rules.yaml:ro
  grafana:
    image: grafana/grafana:12.1.0
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_ANONYMOUS_ORG_ROLE: Admin
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/dashboards/dashboard.json
    ports: ["127.0.0.1:3000:3000"]
    volumes:
      - ./deploy/grafana/provisioning:/etc/grafana/provisioning:ro
      - ./deploy/mokv/files/dashboard.json:/etc/grafana/dashboards/dashboard.json:ro

volumes:
  data-0:
  data-1:
  data-2:
