# Three nodes on one host, with a cluster secret, TLS and tokens. docs/operate/containers.md creates the
# files in ./secrets, and has the procedures. The name of this directory is the name of the project.

x-settings: &settings
  # An empty node waits to be added, so even the loss of all volumes leads to no new cluster. Only the
  # very first start has JOIN=false.
  ASPEN_CLUSTER__JOIN: ${JOIN:-true}
  ASPEN_CLUSTER__PEER_LISTEN: 0.0.0.0:7000
  ASPEN_CLUSTER__SECRET_FILE: /secrets/cluster_secret
  ASPEN_CLUSTER__INITIAL_MEMBERS__1__PEER: node1:7000
  ASPEN_CLUSTER__INITIAL_MEMBERS__1__HTTP: node1:8080
  ASPEN_CLUSTER__INITIAL_MEMBERS__2__PEER: node2:7000
  ASPEN_CLUSTER__INITIAL_MEMBERS__2__HTTP: node2:8080
  ASPEN_CLUSTER__INITIAL_MEMBERS__3__PEER: node3:7000
  ASPEN_CLUSTER__INITIAL_MEMBERS__3__HTTP: node3:8080
  ASPEN_HTTP__TLS_CERTIFICATE: /secrets/tls.crt
  ASPEN_HTTP__TLS_KEY: /secrets/tls.key
  ASPEN_HTTP__TOKEN_FILE: /secrets/token
  ASPEN_HTTP__ADMIN_TOKEN_FILE: /secrets/admin_token

x-node: &node
  image: localhost/aspen
  pull_policy: never
  # At a boot, Podman starts only containers with this policy.
  restart: always
  stop_grace_period: 90s
  read_only: true
  cap_drop: [ALL]

# A mount of a single file would go on showing the old one after it is replaced.
x-secrets: &secrets
  type: bind
  source: ./secrets
  target: /secrets
  read_only: true
  bind: {create_host_path: false}

# The file .env may give a node another ID, port or volume, as in NODE2_ID=4.
services:
  node1:
    <<: *node
    environment:
      <<: *settings
      ASPEN_NODE_ID: ${NODE1_ID:-1}
    ports: ["127.0.0.1:${NODE1_PORT:-8081}:8080"]
    volumes: [*secrets, "data1:/data", "backups:/var/backups"]
  node2:
    <<: *node
    environment:
      <<: *settings
      ASPEN_NODE_ID: ${NODE2_ID:-2}
    ports: ["127.0.0.1:${NODE2_PORT:-8082}:8080"]
    volumes: [*secrets, "data2:/data"]
  node3:
    <<: *node
    environment:
      <<: *settings
      ASPEN_NODE_ID: ${NODE3_ID:-3}
    ports: ["127.0.0.1:${NODE3_PORT:-8083}:8080"]
    volumes: [*secrets, "data3:/data"]

volumes:
  data1:
    name: ${COMPOSE_PROJECT_NAME}_${NODE1_VOLUME:-data1}
  data2:
    name: ${COMPOSE_PROJECT_NAME}_${NODE2_VOLUME:-data2}
  data3:
    name: ${COMPOSE_PROJECT_NAME}_${NODE3_VOLUME:-data3}
  backups:
