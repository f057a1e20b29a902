# A whole cluster on one Docker host. See tools/docs/deploy/containers.md.
name: fleet

x-service: &service
  restart: unless-stopped
  # By default, Docker keeps a container's whole log.
  logging: {driver: json-file, options: {max-size: 20m, max-file: "5"}}

x-fleet: &fleet
  <<: *service
  image: ${FLEET_IMAGE:-fleet-coordinator}
  init: true
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  configs: [cluster.toml]
  environment: &environment
    CLUSTER_CONFIG: /cluster.toml
    CLUSTER__WORKER__GATEWAY_TLS: ${GATEWAY_TLS:?set it in .env, to true for a new stack, or to false for one that has run without it}
  depends_on: &after-init
    init: {condition: service_completed_successfully}

x-probe: &probe
  interval: 5s
  timeout: 5s
  start_period: 2m

x-master: &master
  <<: *fleet
  depends_on:
    <<: *after-init
    consul: {condition: service_started}
  healthcheck:
    <<: *probe
    test: [CMD, curl, -fsS, "http://127.0.0.1:7201/health"]

# Three services instead of three replicas, because each agent needs its own id and volume.
x-agent: &agent
  <<: *fleet
  # The sandbox creates namespaces and mounts its own /proc, which Docker's defaults forbid.
  security_opt:
    - no-new-privileges:true
    - seccomp=../sandbox/seccomp.json
    - apparmor=${FLEET_APPARMOR:-unconfined}
    - systempaths=unconfined
  environment:
    <<: *environment
    WORKER_AGENT_APP: ${FLEET_APP:-worker_agent.examples.agent:app}
    CLUSTER__LLM__API_KEY: ${GPT52_API_KEY:-}
    ANTHROPIC_API_KEY: ${ANTHROPIC_API_KEY:-}
    GEMINI_API_KEY: ${GEMINI_API_KEY:-}
    AZURE_OPENAI_ENDPOINT: ${AZURE_OPENAI_ENDPOINT:-}
    AZURE_OPENAI_API_KEY: ${AZURE_OPENAI_API_KEY:-}
    GOOGLE_APPLICATION_CREDENTIALS_JSON: ${GOOGLE_APPLICATION_CREDENTIALS_JSON:-}
    OPENROUTER_API_KEY: ${OPENROUTER_API_KEY:-}
    OLLAMA_BASE_URL: ${OLLAMA_BASE_URL:-}
    # These are passed on only if they are set, because the clouds' clients would use an empty value.
    AWS_REGION:
    AWS_BEARER_TOKEN_BEDROCK:
    GOOGLE_CLOUD_PROJECT:
    GOOGLE_CLOUD_LOCATION:
    CLUSTER__TASKS__SOURCES__REDIS__URL: redis://:${REDIS_PASSWORD:?set it in .env}@redis:6379/0
    CLUSTER__TASKS__SOURCES__RABBITMQ__URL: amqp://fleet:${RABBITMQ_PASSWORD:?set it in .env}@rabbitmq:5672/
    CLUSTER__CACHE__REDIS_URL: redis://:${REDIS_PASSWORD}@redis:6379/1
    CLUSTER__CACHE__POSTGRES_URL: postgresql://fleet:${DB_PASSWORD:?set it in .env}@postgres:5432/fleet
  depends_on:
    m1: {condition: service_started}
    m2: {condition: service_started}
    m3: {condition: service_started}
    redis: {condition: service_started}
    postgres: {condition: service_started}
    rabbitmq: {condition: service_healthy}
  stop_grace_period: 135s  # worker.step_grace_s + 2 * stop_grace_s, plus the handoff.
  healthcheck:
    <<: *probe
    test: [CMD, curl, -fsS, "http://127.0.0.1:7401/health/ready"]
  deploy:
    resources:
      limits: {cpus: "2", memory: 4G}
      reservations: {cpus: "1", memory: 2128M}  # 80 MB of it are for the gateway's process.

services:
  # Issues missing certificates, and exports the alert rules and the dashboard.
  init:
    <<: *fleet
    user: "0:0"
    cap_add: [CHOWN, DAC_OVERRIDE, FOWNER]
    restart: "no"
    depends_on: {}
    command:
      - sh
      - -ec
      - |
        clusterctl init volumes /volumes
        chown 10001:10001 /volumes/* /upstreams
        chown -R 10001:10001 /volumes/*/certificates
        clusterctl alerts export prometheus --built-in > /monitoring/rules.yml
        clusterctl alerts export grafana > /monitoring/dashboard.json
    volumes:
      - admin:/volumes/admin
      - proxy:/volumes/proxy
      - m1:/volumes/m1
      - m2:/volumes/m2
      - m3:/volumes/m3
      - agent1:/volumes/agent1
      - agent2:/volumes/agent2
      - agent3:/volumes/agent3
      - upstreams:/upstreams
      - monitoring:/monitoring

  m1: {<<: *master, command: [coordinator, --id, m1], volumes: ["m1:/data"]}
  m2: {<<: *master, command: [coordinator, --id, m2], volumes: ["m2:/data"]}
  m3: {<<: *master, command: [coordinator, --id, m3], volumes: ["m3:/data"]}

  agent1: {<<: *agent, command: [worker-agent, --id, agent1], volumes: ["agent1:/data"]}
  agent2: {<<: *agent, command: [worker-agent, --id, agent2], volumes: ["agent2:/data"]}
  agent3: {<<: *agent, command: [worker-agent, --id, agent3], volumes: ["agent3:/data"]}

  clusterctl:
    <<: *fleet
    profiles: [tools]
    restart: "no"
    depends_on: {}
    entrypoint: [clusterctl]
    volumes: ["admin:/data"]

  # Keeps nginx's list of gateways and critical entrances current, and gives it the CA that verifies them.
  upstreams:
    <<: *fleet
    command:
      - sh
      - -ec
      - |
        install -m 644 /data/certificates/authority.crt /upstreams/authority.crt
        exec clusterctl lb watch nginx --file /upstreams/agents.conf --ca-file /upstreams/authority.crt ${PROXY_OPTIONS:-}
    volumes: ["proxy:/data", "upstreams:/upstreams"]

  loadbalancer:
    <<: *service
    image: nginx:1.28-alpine
    # Plain HTTP would expose bearer tokens, so it stays on this host. Port 443 needs a certificate in PROXY_OPTIONS.
    ports: ["${PROXY_HTTP_ADDRESS:-127.0.0.1}:80:80", "443:443"]
    command:
      - sh
      - -c
      - |
        while sleep 1; do
          sum=$$(cat /upstreams/agents.conf 2>/dev/null | md5sum)
          [ "$$sum" = "$$loaded" ] || { nginx -s reload && loaded=$$sum; }
        done &
        exec nginx -g 'daemon off;'
    configs: [{source: nginx.conf, target: /etc/nginx/nginx.conf}]
    volumes: ["upstreams:/upstreams:ro", "./tls:/tls:ro"]
    depends_on: [upstreams, agent1, agent2, agent3]

  consul:
    <<: *service
    image: hashicorp/consul:2.1
    # Only on loopback: Consul has no ACLs, and programs in a sandbox may reach the host's public address.
    ports: ["127.0.0.1:8500:8500"]
    # By default, a server that was off for a week refuses to start, even if it is the only one.
    command: >-
      consul agent -server -ui -bootstrap-expect=1 -node=consul -client=0.0.0.0 -data-dir=/consul/data
      -hcl='server_rejoin_age_max="87600h"'
    volumes: ["consul_data:/consul/data"]

  redis:
    <<: *service
    image: redis:7-alpine
    command: [redis-server, --dir, /data, --appendonly, "yes", --appendfsync, always, --requirepass, "${REDIS_PASSWORD}"]
    volumes: ["redis_data:/data"]

  rabbitmq:
    <<: *service
    image: rabbitmq:4.2-alpine
    hostname: rabbitmq  # It names the data directory.
    environment:
      RABBITMQ_DEFAULT_USER: fleet
      RABBITMQ_DEFAULT_PASS: ${RABBITMQ_PASSWORD}
    healthcheck:
      <<: *probe
      test: [CMD, bash, -c, ": < /dev/tcp/127.0.0.1/5672"]
    volumes: ["rabbitmq_data:/var/lib/rabbitmq"]

  postgres:
    <<: *service
    image: postgres:15-alpine
    environment:
      POSTGRES_DB: fleet
      POSTGRES_USER: fleet
      POSTGRES_PASSWORD: ${DB_PASSWORD}
    volumes: ["postgres_data:/var/lib/postgresql/data"]

  prometheus:
    <<: *service
    image: prom/prometheus:v3.5.0
    command: [--config.file=/prometheus.yml, --storage.tsdb.path=/prometheus, --storage.tsdb.retention.time=90d]
    configs: [prometheus.yml]
    volumes: ["prometheus_data:/prometheus", "monitoring:/monitoring:ro"]
    depends_on: *after-init

  grafana:
    <<: *service
    image: grafana/grafana:12.1.0
    ports: ["127.0.0.1:3000:3000"]
    environment:
      GF_SECURITY_ADMIN_PASSWORD: ${GRAFANA_PASSWORD:?set it in .env}
    configs:
      - {source: datasources, target: /etc/grafana/provisioning/datasources/fleet.yml}
      - {source: dashboards, target: /etc/grafana/provisioning/dashboards/fleet.yml}
    volumes: ["grafana_data:/var/lib/grafana", "monitoring:/monitoring:ro"]
    depends_on: *after-init

configs:
  cluster.toml: {file: cluster.toml}
  nginx.conf: {file: nginx.conf}
  prometheus.yml: {file: prometheus.yml}
  datasources:
    content: |
      apiVersion: 1
      datasources: [{name: Prometheus, type: prometheus, access: proxy, url: "http://prometheus:9090", isDefault: true}]
  dashboards:
    content: |
      apiVersion: 1
      providers: [{name: fleet, type: file, options: {path: /monitoring}}]

volumes:
  admin:
  proxy:
  m1:
  m2:
  m3:
  agent1:
  agent2:
  agent3:
  upstreams:
  monitoring:
  consul_data:
  redis_data:
  rabbitmq_data:
  postgres_data:
  prometheus_data:
  grafana_data:
