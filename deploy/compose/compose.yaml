# Three Mainstay members with backups, Prometheus and Grafana on one machine. See docs/guides/compose.md.
#
#   docker compose up --detach --wait
#
# There is no TLS and no login, so all ports are published on 127.0.0.1 only.
name: mainstay

# All members have the same settings. Each one takes its name from its host name.
x-member: &member
  build: ../..
  image: ${MAINSTAY_IMAGE:-} # Set this variable to use an existing image instead of building one.
  command: [mainstay, server]
  environment:
    ETCD_AUTO_CLUSTER: m1=http://m1:2380,m2=http://m2:2380,m3=http://m3:2380
    ETCD_DATA_DIR: /var/lib/etcd/data
    ETCD_BACKUP_TARGET: file:///var/backups/etcd
    ETCD_BACKUP_LOG_INTERVAL: 10s
    ETCD_AUTO_COMPACTION_RETENTION: 1h
    ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
    ETCD_LISTEN_METRICS_URLS: http://0.0.0.0:2381
    ETCD_CONSOLE_METRICS: "true"
    # These findings are expected on a laptop. Remove the line before you let other machines connect.
    ETCD_DOCTOR_IGNORE: client-access,peer-access,same-host
  healthcheck:
    test: [CMD, mainstay, endpoint, health]
    interval: 5s
    timeout: 10s
    start_period: 2m
  user: "65532:65532"
  read_only: true
  tmpfs: [/tmp] # For the working copies of commands such as `mainstay backup now`.
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  stop_grace_period: 10s # This is Docker's default. Without it, Podman 4.3 kills a member before it can shut down.
  restart: unless-stopped

services:
  m1:
    <<: *member
    hostname: m1
    ports: ["127.0.0.1:2379:2379"]
    volumes: ["m1:/var/lib/etcd", "backups:/var/backups/etcd"]

  m2:
    <<: *member
    hostname: m2
    ports: ["127.0.0.1:22379:2379"]
    volumes: ["m2:/var/lib/etcd", "backups:/var/backups/etcd"]

  m3:
    <<: *member
    hostname: m3
    ports: ["127.0.0.1:32379:2379"]
    volumes: ["m3:/var/lib/etcd", "backups:/var/backups/etcd"]

  prometheus:
    image: docker.io/prom/prometheus:v3.5.0
    command: [--config.file=/etc/prometheus/prometheus.yml, --storage.tsdb.path=/prometheus]
    ports: ["127.0.0.1:9090:9090"]
    # The option `z` lets the container read the files on a machine with SELinux.
    volumes:
      - ./prometheus.yml:/etc/prometheus/prometheus.yml:ro,z
      - ../helm/mainstay/files/alerts.yaml:/etc/prometheus/alerts.yaml:ro,z
      - prometheus:/prometheus
    restart: unless-stopped

  grafana:
    image: docker.io/grafana/grafana:12.3.1
    environment:
      # Anyone can look at the dashboard, and nobody can log in with Grafana's default password.
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_BASIC_ENABLED: "false"
      GF_AUTH_DISABLE_LOGIN_FORM: "true"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/dashboards/mainstay.json
    ports: ["127.0.0.1:3000:3000"]
    volumes:
      - ./grafana-datasource.yaml:/etc/grafana/provisioning/datasources/prometheus.yaml:ro,z
      - ./grafana-dashboards.yaml:/etc/grafana/provisioning/dashboards/mainstay.yaml:ro,z
      - ../helm/mainstay/files/dashboard.json:/etc/grafana/dashboards/mainstay.json:ro,z
    restart: unless-stopped

volumes:
  m1:
  m2:
  m3:
  backups:
  prometheus:
