# Three nodes on one host, with a cluster secret, TLS and tokens. docs/operate/without-systemd.md creates the
# files in ./secrets, and has the procedures.
name: aspen

x-settings: &settings
  # An empty node waits to be added, so lost volumes never lead to a second cluster. Only the very first
  # start has JOIN=false.
  ASPEN_CLUSTER__JOIN: ${JOIN:-true}
  ASPEN_CLUSTER__PEER_LISTEN: 0.0.0.0:7000
  ASPEN_CLUSTER__SECRET_FILE: /run/secrets/cluster_secret
  ASPEN_CLUSTER__INITIAL_MEMBERS__1__PEER: node1:7000
  ASPEN_CLUSTER__INITIAL_MEMBERS__1__HTTP: node1:8080
  ASPEN_CLUSTER__INITIAL_MEMBERS__2__PEER: node2:7000
  ASPEN_CLUSTER__INITIAL_MEMBERS__2__HTTP: node2:8080
  ASPEN_CLUSTER__INITIAL_MEMBERS__3__PEER: node3:7000
  ASPEN_CLUSTER__INITIAL_MEMBERS__3__HTTP: node3:8080
  ASPEN_HTTP__TLS_CERTIFICATE: /run/secrets/tls_certificate
  ASPEN_HTTP__TLS_KEY: /run/secrets/tls_key
  ASPEN_HTTP__TOKEN_FILE: /run/secrets/token
  ASPEN_HTTP__ADMIN_TOKEN_FILE: /run/secrets/admin_token

x-node: &node
  image: localhost/aspen
  pull_policy: never
  restart: unless-stopped
  stop_grace_period: 90s
  read_only: true
  cap_drop: [ALL]
  secrets: [cluster_secret, tls_certificate, tls_key, token, admin_token]

# A member that has lost its volume needs a new ID. Set it in the file .env, as in NODE2_ID=4.
services:
  node1:
    <<: *node
    environment:
      <<: *settings
      ASPEN_NODE_ID: ${NODE1_ID:-1}
    ports: ["127.0.0.1:8081:8080"]
    volumes: ["data1:/data", "backups:/var/backups"]
  node2:
    <<: *node
    environment:
      <<: *settings
      ASPEN_NODE_ID: ${NODE2_ID:-2}
    ports: ["127.0.0.1:8082:8080"]
    volumes: ["data2:/data"]
  node3:
    <<: *node
    environment:
      <<: *settings
      ASPEN_NODE_ID: ${NODE3_ID:-3}
    ports: ["127.0.0.1:8083:8080"]
    volumes: ["data3:/data"]

volumes:
  data1:
  data2:
  data3:
  backups:

secrets:
  cluster_secret: {file: secrets/cluster_secret}
  tls_certificate: {file: secrets/tls.crt}
  tls_key: {file: secrets/tls.key}
  token: {file: secrets/token}
  admin_token: {file: secrets/admin_token}
