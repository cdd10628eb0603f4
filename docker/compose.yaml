# The whole platform. `make up` starts it (PROFILE=core or full), `make down` ends it; docs/guides/setup.md says
# more. Works with `docker compose` (version 2) and docker-compose 1.29.
#
#   core      three nodes behind Nginx
#   full      also the side services
#   offline   as full, without Grafana, of which docker/offline has no stand-in
#
# Variables stand in env/PROFILE.env: docker compose --env-file env/full.env -f compose.yaml up -d
#
# Only published ports can be reached from outside, on 127.0.0.1 unless TORC_BIND names another address.
# Third-party images are pinned here. Stand-ins (docker/offline) for services with volumes have their own
# names, selected by TORC_IMAGE_PREFIX, because their data is not compatible with the official images.
x-common: &common
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  # The name of a container that is gone is asked for outside first: not for long.
  dns_opt: ["timeout:1", "attempts:1"]
  logging:
    driver: json-file
    options: {max-size: 10m, max-file: "3"}

# Compose does not look into the files that it mounts. The label `torc.files` is their sum, which up.sh makes: where
# they have changed, it replaces the container.

# Patient, because a check is a process of its own, which a busy machine lets wait.
x-health: &health
  interval: 5s
  timeout: 10s
  retries: 6
  start_period: 120s

x-torc: &torc
  <<: *common
  image: ${TORC_IMAGE:-torc:local}
  # Only `pki` builds the image: parallel builds of one tag race to export it.
  pull_policy: never
  depends_on:
    pki: {condition: service_completed_successfully}

x-node: &node
  <<: *torc
  profiles: [core, full, offline]
  entrypoint: ["/bin/sh", "/etc/torc/start.sh"]
  command: []
  labels: {torc.files: "${TORC_FILES_NODE:-}"}
  stop_grace_period: 15s
  mem_limit: ${TORC_NODE_MEMORY:-1g}
  cpus: ${TORC_NODE_CPUS:-2}
  pids_limit: 512
  secrets: [redis_password, rabbitmq_password]
  # Names that do not have to be asked for: whoever looks for the master must not wait for the name server
  # because one sentinel is gone.
  extra_hosts:
    - "sentinel-1:${TORC_SIDE_NET:-172.31.250}.21"
    - "sentinel-2:${TORC_SIDE_NET:-172.31.250}.22"
    - "sentinel-3:${TORC_SIDE_NET:-172.31.250}.23"

# What nodes and workers know of the queue; they have to agree on it. What env/PROFILE.env leaves out is
# empty here, and start.sh takes it away: there is no queue then.
x-queue-environment: &queue-environment
  TORC_QUEUE_BROKERS: ${TORC_QUEUE_BROKERS:-}
  TORC_QUEUE_USER: ${TORC_QUEUE_USER:-}
  TORC_QUEUE_PASSWORD_FILE: ${TORC_QUEUE_PASSWORD_FILE:-}
  TORC_QUEUE_LENGTH: ${TORC_QUEUE_LENGTH:-}
  TORC_QUEUE_LIFETIME: ${TORC_QUEUE_LIFETIME:-}
  TORC_LOG: ${TORC_LOG:-info}

x-node-environment: &node-environment
  <<: *queue-environment
  TORC_QUEUE_CHANGES: ${TORC_QUEUE_CHANGES:-}
  TORC_CACHE_SENTINELS: ${TORC_CACHE_SENTINELS:-}
  TORC_CACHE_PASSWORD_FILE: ${TORC_CACHE_PASSWORD_FILE:-}
  TORC_CACHE_SENTINEL_PASSWORD_FILE: ${TORC_CACHE_SENTINEL_PASSWORD_FILE:-}
  TORC_CACHE_TTL: ${TORC_CACHE_TTL:-}
  TORC_CACHE_BUCKETS: ${TORC_CACHE_BUCKETS:-}
  TORC_HTTP: 0.0.0.0:8081
  TORC_ADMIN: 0.0.0.0:9081
  TORC_PEER: 0.0.0.0:7081
  TORC_PKI: /pki
  # The listeners are on internal networks, published only through Nginx. compose.secure.yaml adds tokens and TLS.
  TORC_INSECURE: "true"
  TORC_LEGACY_API: ${TORC_LEGACY_API:-}
  TORC_DURABILITY: ${TORC_DURABILITY:-fsync}

# Applies queued writes. It waits by itself for brokers and nodes, for as long as it takes.
x-worker: &worker
  <<: *torc
  profiles: [full, offline]
  entrypoint: ["/bin/sh", "/etc/torc/start.sh", "worker"]
  command: ["--http", "0.0.0.0:9181", "--node", "node-1:8081,node-2:8081,node-3:8081"]
  environment: *queue-environment
  secrets: [rabbitmq_password]
  healthcheck:
    <<: *health
    test: ["CMD", "torc", "health", "--node", "127.0.0.1:9181"]
  stop_grace_period: 15s
  # Only nodes keep data; a volume that nobody needs would be left behind.
  tmpfs: ["/data:size=1m"]
  mem_limit: 256m
  cpus: 1
  pids_limit: 128
  labels:
    torc.files: "${TORC_FILES_NODE:-}"
    # By which the autoscaler counts them.
    torc.role: worker
  networks: [ring, side]
  volumes:
    - ./node/start.sh:/etc/torc/start.sh:ro

# Servers, sentinels and brokers wait for none of their own kind here: after a failover another one than the
# first is the master, or has what the first one needs, and all would wait for ever.
x-redis: &redis
  <<: *common
  image: ${TORC_IMAGE_PREFIX:-}redis:7.2.12
  profiles: [full, offline]
  labels: {torc.files: "${TORC_FILES_REDIS:-}"}
  user: "999:999"
  secrets: [redis_password]
  mem_limit: 512m
  cpus: 1
  pids_limit: 64

x-sentinel: &sentinel
  <<: *redis
  mem_limit: 64m

x-rabbitmq: &rabbitmq
  <<: *common
  image: ${TORC_IMAGE_PREFIX:-}rabbitmq:4.2.5
  profiles: [full, offline]
  labels: {torc.files: "${TORC_FILES_RABBITMQ:-}"}
  user: "999:999"
  entrypoint: ["/bin/sh", "/etc/torc/start.sh"]
  command: []
  secrets: [rabbitmq_password, rabbitmq_cookie]
  environment:
    RABBITMQ_CONFIG_FILES: /tmp/torc/*.conf
    RABBITMQ_LOG_BASE: /tmp/log
    # Idle schedulers sleep instead of spinning: brokers and their tools share cores with everything else.
    RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS: "+S 2:2 +sbwt none +sbwtdcpu none +sbwtdio none"
    RABBITMQ_CTL_ERL_ARGS: "+S 1:1 +sbwt none +sbwtdcpu none +sbwtdio none"
  tmpfs:
    - /tmp:mode=1777,size=16m
  stop_grace_period: 30s
  mem_limit: 1g
  cpus: 2
  pids_limit: 512
  networks: [side]

services:
  pki:
    <<: *common
    image: ${TORC_IMAGE:-torc:local}
    build:
      context: ..
      dockerfile: docker/Dockerfile
      # `prebuilt` puts docker/build/torc into the image instead of compiling.
      target: ${TORC_TARGET:-runtime}
      args: {BUILD_COMMIT: "${BUILD_COMMIT:-}"}
    restart: "no"
    profiles: [core, full, offline]
    labels: {torc.files: "${TORC_FILES_NODE:-}"}
    entrypoint: ["/bin/sh", "/etc/torc/pki.sh"]
    command: [node-1, node-2, node-3]
    network_mode: none
    tmpfs: ["/data:size=1m"]
    mem_limit: 128m
    cpus: 1
    pids_limit: 32
    # It ends when it is done, so there is nothing to check.
    healthcheck: {disable: true}
    volumes:
      - ./node/pki.sh:/etc/torc/pki.sh:ro
      - pki:/pki
      - node-1-pki:/issued/node-1
      - node-2-pki:/issued/node-2
      - node-3-pki:/issued/node-3

  node-1:
    <<: *node
    environment:
      <<: *node-environment
      TORC_NAME: node-1
      TORC_ADVERTISE_HTTP: node-1:8081
      TORC_ADVERTISE_PEER: node-1:7081
      TORC_ZONE: zone-1
      TORC_JOIN: node-2:7081,node-3:7081
    healthcheck:
      <<: *health
      test: ["CMD-SHELL", "torc health && rm -f /pki/bootstrap"]
    networks:
      ring: {aliases: [torc-nodes]}
      side: {}
    volumes:
      - ./node/start.sh:/etc/torc/start.sh:ro
      - node-1-data:/data
      - node-1-pki:/pki

  node-2:
    <<: *node
    environment:
      <<: *node-environment
      TORC_NAME: node-2
      TORC_ADVERTISE_HTTP: node-2:8081
      TORC_ADVERTISE_PEER: node-2:7081
      TORC_ZONE: zone-2
      TORC_JOIN: node-1:7081,node-3:7081
    healthcheck:
      <<: *health
      test: ["CMD", "torc", "health"]
    networks:
      ring: {aliases: [torc-nodes]}
      side: {}
    volumes:
      - ./node/start.sh:/etc/torc/start.sh:ro
      - node-2-data:/data
      - node-2-pki:/pki

  node-3:
    <<: *node
    environment:
      <<: *node-environment
      TORC_NAME: node-3
      TORC_ADVERTISE_HTTP: node-3:8081
      TORC_ADVERTISE_PEER: node-3:7081
      TORC_ZONE: zone-3
      TORC_JOIN: node-1:7081,node-2:7081
    healthcheck:
      <<: *health
      test: ["CMD", "torc", "health"]
    networks:
      ring: {aliases: [torc-nodes]}
      side: {}
    volumes:
      - ./node/start.sh:/etc/torc/start.sh:ro
      - node-3-data:/data
      - node-3-pki:/pki

  worker-1:
    <<: *worker

  worker-2:
    <<: *worker

  # It only explains what it would do unless it is given the engine's socket (TORC_DOCKER_SOCKET), with which
  # it can do anything that the engine can: docs/guides/autoscaler.md.
  autoscaler:
    <<: *torc
    profiles: [full, offline]
    labels: {torc.files: "${TORC_FILES_NODE:-}"}
    entrypoint: ["/bin/sh", "/etc/torc/start.sh", "autoscale"]
    command:
      - --http=0.0.0.0:9182
      - --prometheus=prometheus:9090
      - --admin=node-1:9081,node-2:9081,node-3:9081
      - --nodes=${TORC_AUTOSCALE_NODES:-3..6}
      - --workers=${TORC_AUTOSCALE_WORKERS:-2..6}
      - --node-band=${TORC_AUTOSCALE_NODE_BAND:-0.4..1.2}
      - --queue-band=${TORC_AUTOSCALE_QUEUE_BAND:-10..1000}
      - --sustain=${TORC_AUTOSCALE_SUSTAIN:-1m}
      - --cooldown=${TORC_AUTOSCALE_COOLDOWN:-5m}
      - --interval=${TORC_AUTOSCALE_INTERVAL:-10s}
      - --node-load=${TORC_AUTOSCALE_NODE_LOAD:-avg(instance:process_cpu_seconds:rate1m)}
    environment:
      TORC_LOG: ${TORC_LOG:-info}
    # The group that may use the socket; up.sh looks it up.
    group_add: ["${TORC_DOCKER_GROUP:-65534}"]
    healthcheck:
      <<: *health
      test: ["CMD", "torc", "health", "--node", "127.0.0.1:9182"]
    tmpfs: ["/data:size=1m"]
    mem_limit: 128m
    cpus: 0.5
    pids_limit: 64
    networks: [ring]
    volumes:
      - ./node/start.sh:/etc/torc/start.sh:ro
      - ${TORC_DOCKER_SOCKET:-/dev/null}:/var/run/docker.sock

  nginx:
    <<: *common
    image: nginx:1.28.0
    profiles: [core, full, offline]
    labels: {torc.files: "${TORC_FILES_NGINX:-}"}
    # nginx.conf: the node with the fewest open requests. nginx-hash.conf: a key's requests to one node.
    command: ["nginx", "-g", "daemon off;", "-c", "/etc/nginx/${TORC_NGINX_CONF:-nginx.conf}"]
    user: "101:101"
    environment:
      TORC_AUTOSCALER: ${TORC_AUTOSCALER:-}
    healthcheck:
      <<: *health
      # Through Nginx to a node that is ready.
      test: ["CMD", "curl", "-fsS", "-o", "/dev/null", "-m", "2", "http://127.0.0.1:8080/health/ready"]
    mem_limit: 256m
    cpus: 2
    pids_limit: 64
    ports:
      - "${TORC_BIND:-127.0.0.1}:${TORC_HTTP_PORT:-8080}:8080"
      # The console and the admin API: for this machine only.
      - "127.0.0.1:${TORC_CONSOLE_PORT:-9080}:9080"
    networks: [ring, front]
    tmpfs:
      - /tmp:mode=1777,size=128m
      - /etc/nginx/torc:mode=1777,size=1m
    volumes:
      - ./nginx/nginx.conf:/etc/nginx/nginx.conf:ro
      - ./nginx/nginx-hash.conf:/etc/nginx/nginx-hash.conf:ro
      - ./nginx/torc-http.conf:/etc/nginx/torc-http.conf:ro
      - ./nginx/torc-console.conf:/etc/nginx/torc-console.conf:ro
      - ./nginx/plain:/etc/nginx/plain:ro
      - ./nginx/tls:/etc/nginx/tls:ro
      - ./nginx/container.sh:/docker-entrypoint.d/40-container.sh:ro
      - ./nginx/upstreams.sh:/docker-entrypoint.d/50-upstreams.sh:ro

  redis-1:
    <<: *redis
    entrypoint: ["/bin/sh", "/etc/torc/start.sh", "master", "${TORC_SIDE_NET:-172.31.250}.11", "${TORC_SIDE_NET:-172.31.250}.11"]
    command: []
    healthcheck:
      <<: *health
      test: ["CMD", "/bin/sh", "/etc/torc/health.sh", "master"]
    volumes:
      - ./redis/redis.conf:/etc/torc/redis.conf:ro
      - ./redis/start.sh:/etc/torc/start.sh:ro
      - ./redis/health.sh:/etc/torc/health.sh:ro
      - redis-1-data:/data
    networks:
      side: {ipv4_address: "${TORC_SIDE_NET:-172.31.250}.11"}

  redis-2:
    <<: *redis
    entrypoint: ["/bin/sh", "/etc/torc/start.sh", "replica", "${TORC_SIDE_NET:-172.31.250}.12", "${TORC_SIDE_NET:-172.31.250}.11"]
    command: []
    healthcheck:
      <<: *health
      test: ["CMD", "/bin/sh", "/etc/torc/health.sh", "replica"]
    volumes:
      - ./redis/redis.conf:/etc/torc/redis.conf:ro
      - ./redis/start.sh:/etc/torc/start.sh:ro
      - ./redis/health.sh:/etc/torc/health.sh:ro
      - redis-2-data:/data
    networks:
      side: {ipv4_address: "${TORC_SIDE_NET:-172.31.250}.12"}

  redis-3:
    <<: *redis
    entrypoint: ["/bin/sh", "/etc/torc/start.sh", "replica", "${TORC_SIDE_NET:-172.31.250}.13", "${TORC_SIDE_NET:-172.31.250}.11"]
    command: []
    healthcheck:
      <<: *health
      test: ["CMD", "/bin/sh", "/etc/torc/health.sh", "replica"]
    volumes:
      - ./redis/redis.conf:/etc/torc/redis.conf:ro
      - ./redis/start.sh:/etc/torc/start.sh:ro
      - ./redis/health.sh:/etc/torc/health.sh:ro
      - redis-3-data:/data
    networks:
      side: {ipv4_address: "${TORC_SIDE_NET:-172.31.250}.13"}

  sentinel-1:
    <<: *sentinel
    entrypoint: ["/bin/sh", "/etc/torc/start.sh", "sentinel", "${TORC_SIDE_NET:-172.31.250}.21", "${TORC_SIDE_NET:-172.31.250}.11"]
    command: []
    healthcheck:
      <<: *health
      test: ["CMD", "/bin/sh", "/etc/torc/health.sh", "sentinel"]
    volumes:
      - ./redis/sentinel.conf:/etc/torc/sentinel.conf:ro
      - ./redis/start.sh:/etc/torc/start.sh:ro
      - ./redis/health.sh:/etc/torc/health.sh:ro
      - sentinel-1-data:/data
    networks:
      side: {ipv4_address: "${TORC_SIDE_NET:-172.31.250}.21"}

  sentinel-2:
    <<: *sentinel
    entrypoint: ["/bin/sh", "/etc/torc/start.sh", "sentinel", "${TORC_SIDE_NET:-172.31.250}.22", "${TORC_SIDE_NET:-172.31.250}.11"]
    command: []
    healthcheck:
      <<: *health
      test: ["CMD", "/bin/sh", "/etc/torc/health.sh", "sentinel"]
    volumes:
      - ./redis/sentinel.conf:/etc/torc/sentinel.conf:ro
      - ./redis/start.sh:/etc/torc/start.sh:ro
      - ./redis/health.sh:/etc/torc/health.sh:ro
      - sentinel-2-data:/data
    networks:
      side: {ipv4_address: "${TORC_SIDE_NET:-172.31.250}.22"}

  sentinel-3:
    <<: *sentinel
    entrypoint: ["/bin/sh", "/etc/torc/start.sh", "sentinel", "${TORC_SIDE_NET:-172.31.250}.23", "${TORC_SIDE_NET:-172.31.250}.11"]
    command: []
    healthcheck:
      <<: *health
      test: ["CMD", "/bin/sh", "/etc/torc/health.sh", "sentinel"]
    volumes:
      - ./redis/sentinel.conf:/etc/torc/sentinel.conf:ro
      - ./redis/start.sh:/etc/torc/start.sh:ro
      - ./redis/health.sh:/etc/torc/health.sh:ro
      - sentinel-3-data:/data
    networks:
      side: {ipv4_address: "${TORC_SIDE_NET:-172.31.250}.23"}

  rabbitmq-1:
    <<: *rabbitmq
    hostname: rabbitmq-1
    healthcheck:
      <<: *health
      test: ["CMD", "bash", "/etc/torc/health.sh"]
    volumes:
      - ./rabbitmq/rabbitmq.conf:/etc/rabbitmq/rabbitmq.conf:ro
      - ./rabbitmq/enabled_plugins:/etc/rabbitmq/enabled_plugins:ro
      - ./rabbitmq/start.sh:/etc/torc/start.sh:ro
      - ./rabbitmq/health.sh:/etc/torc/health.sh:ro
      - rabbitmq-1-data:/var/lib/rabbitmq
      # start.sh creates a cluster only if these are empty too.
      - rabbitmq-2-data:/peers/rabbitmq-2:ro
      - rabbitmq-3-data:/peers/rabbitmq-3:ro

  rabbitmq-2:
    <<: *rabbitmq
    hostname: rabbitmq-2
    healthcheck:
      <<: *health
      test: ["CMD", "bash", "/etc/torc/health.sh"]
    volumes:
      - ./rabbitmq/rabbitmq.conf:/etc/rabbitmq/rabbitmq.conf:ro
      - ./rabbitmq/enabled_plugins:/etc/rabbitmq/enabled_plugins:ro
      - ./rabbitmq/start.sh:/etc/torc/start.sh:ro
      - ./rabbitmq/health.sh:/etc/torc/health.sh:ro
      - rabbitmq-2-data:/var/lib/rabbitmq

  rabbitmq-3:
    <<: *rabbitmq
    hostname: rabbitmq-3
    healthcheck:
      <<: *health
      test: ["CMD", "bash", "/etc/torc/health.sh"]
    volumes:
      - ./rabbitmq/rabbitmq.conf:/etc/rabbitmq/rabbitmq.conf:ro
      - ./rabbitmq/enabled_plugins:/etc/rabbitmq/enabled_plugins:ro
      - ./rabbitmq/start.sh:/etc/torc/start.sh:ro
      - ./rabbitmq/health.sh:/etc/torc/health.sh:ro
      - rabbitmq-3-data:/var/lib/rabbitmq

  prometheus:
    <<: *common
    image: ${TORC_IMAGE_PREFIX:-}prom/prometheus:v2.53.0
    profiles: [full, offline]
    labels: {torc.files: "${TORC_FILES_PROMETHEUS:-}"}
    command:
      - --config.file=/etc/prometheus/prometheus.yml
      - --storage.tsdb.path=/prometheus
      - --storage.tsdb.retention.time=15d
      - --storage.tsdb.retention.size=4GB
      - --web.enable-lifecycle
    user: "65534:65534"
    healthcheck:
      <<: *health
      test: ["CMD", "wget", "-q", "-O", "/dev/null", "http://127.0.0.1:9090/-/ready"]
    mem_limit: 1g
    cpus: 1
    pids_limit: 128
    ports:
      - "${TORC_BIND:-127.0.0.1}:${TORC_PROMETHEUS_PORT:-9090}:9090"
    networks: [ring, side, metrics_front]
    volumes:
      - ./prometheus/prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ./prometheus/rules:/etc/prometheus/rules:ro
      - prometheus-data:/prometheus

  grafana:
    <<: *common
    image: grafana/grafana:11.6.1
    profiles: [full]
    labels: {torc.files: "${TORC_FILES_GRAFANA:-}"}
    user: "472:0"
    environment:
      GF_SECURITY_ADMIN_USER: admin
      GF_SECURITY_ADMIN_PASSWORD__FILE: /run/secrets/grafana_password
      GF_USERS_ALLOW_SIGN_UP: "false"
      GF_AUTH_ANONYMOUS_ENABLED: "false"
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
      GF_ANALYTICS_CHECK_FOR_PLUGIN_UPDATES: "false"
      GF_LOG_MODE: console
    secrets: [grafana_password]
    depends_on:
      prometheus: {condition: service_healthy}
    healthcheck:
      <<: *health
      test: ["CMD", "wget", "-q", "-O", "/dev/null", "http://127.0.0.1:3000/api/health"]
    mem_limit: 512m
    cpus: 1
    pids_limit: 128
    ports:
      - "${TORC_BIND:-127.0.0.1}:${TORC_GRAFANA_PORT:-3000}:3000"
    networks: [metrics_front]
    tmpfs:
      - /tmp:mode=1777,size=64m
    volumes:
      - ./grafana/provisioning:/etc/grafana/provisioning:ro
      - ./grafana/dashboards:/var/lib/grafana-dashboards:ro
      - grafana-data:/var/lib/grafana

networks:
  # Nodes, and whoever talks to them. No way out.
  ring: {internal: true}
  # Side services, and the nodes that use them. No way out either. Redis and Sentinel have fixed addresses in
  # it: Sentinel stops for as long as a name server thinks about a name, and the name of a container that is
  # gone can take seconds.
  side:
    internal: true
    ipam:
      config:
        - subnet: ${TORC_SIDE_NET:-172.31.250}.0/24
          # Everybody else gets one of these, never one that is somebody's fixed address.
          ip_range: ${TORC_SIDE_NET:-172.31.250}.128/25
  # Services with published ports; a network without a way out cannot have any.
  front: {}
  # Separate, so that Grafana cannot reach Nginx's port for the console.
  metrics_front: {}

volumes:
  pki: {}
  node-1-data: {}
  node-2-data: {}
  node-3-data: {}
  node-1-pki: {}
  node-2-pki: {}
  node-3-pki: {}
  redis-1-data: {}
  redis-2-data: {}
  redis-3-data: {}
  sentinel-1-data: {}
  sentinel-2-data: {}
  sentinel-3-data: {}
  rabbitmq-1-data: {}
  rabbitmq-2-data: {}
  rabbitmq-3-data: {}
  prometheus-data: {}
  grafana-data: {}

# Files of docker/secrets, which secrets.sh makes.
secrets:
  redis_password: {file: ./secrets/redis_password}
  rabbitmq_password: {file: ./secrets/rabbitmq_password}
  rabbitmq_cookie: {file: ./secrets/rabbitmq_cookie}
  grafana_password: {file: ./secrets/grafana_password}
