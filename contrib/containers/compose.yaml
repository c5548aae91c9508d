# SPDX-License-Identifier: Apache-2.0
# Three servers on one machine; see docs/guides/containers.md. Applications in containers reach them
# through the network keymoot_default. `docker compose down --volumes` destroys all keys.
name: keymoot

x-container: &container
  image: ${KEYMOOT_IMAGE:-keymoot-server}
  # Docker Hub has no such image of ours, so a missing one must not be pulled from there.
  pull_policy: never
  user: "65532:65532"
  read_only: true
  cap_drop: [ALL]
  security_opt: [no-new-privileges]
  tmpfs: ["/tmp:mode=1777", "/run/keymoot:mode=1777"]

x-server: &server
  <<: *container
  command:
    - sh
    - -ec
    - >-
      trap 'exit 143' TERM;
      keymoot-prepare label;
      keymoot-prepare configure & wait $$!;
      exec keymootd --config /run/keymoot/server.conf
  depends_on:
    setup: {condition: service_completed_successfully}
  healthcheck:
    test: [CMD, curl, --silent, --fail, --insecure, "https://127.0.0.1:7002/health"]
    interval: 5s
    start_period: 5m
  restart: unless-stopped
  stop_grace_period: 1m

x-environment: &environment
  REPLACE: run `docker compose run --rm setup replace`

services:
  a:
    <<: *server
    environment: {<<: *environment, SERVER: a, ZONE: a}
    volumes:
      - a-data:/var/lib/keymoot
      - a-keys:/etc/keymoot/servers:ro
      - master-key:/etc/keymoot/master-key:ro
  b:
    <<: *server
    environment: {<<: *environment, SERVER: b, ZONE: b}
    volumes:
      - b-data:/var/lib/keymoot
      - b-keys:/etc/keymoot/servers:ro
      - master-key:/etc/keymoot/master-key:ro
  c:
    <<: *server
    environment: {<<: *environment, SERVER: c, ZONE: c}
    volumes:
      - c-data:/var/lib/keymoot
      - c-keys:/etc/keymoot/servers:ro
      - master-key:/etc/keymoot/master-key:ro

  # Only this service sees the CA's key.
  setup:
    <<: *container
    entrypoint: [keymoot-setup, compose]
    command: [create]
    environment: {CLUSTER: "${KEYMOOT_CLUSTER:-prod}", SERVERS: a b c}
    volumes:
      - ca:/etc/keymoot/ca
      - admin:/etc/keymoot/admin
      - master-key:/etc/keymoot/master-key
      - servers:/etc/keymoot/servers
      - a-data:/srv/a/data
      - a-keys:/srv/a/keys
      - b-data:/srv/b/data
      - b-keys:/srv/b/keys
      - c-data:/srv/c/data
      - c-keys:/srv/c/keys

  # docker compose run --rm admin keymoot cluster status
  admin:
    <<: *container
    profiles: [admin]
    # Commands that write PINs need a directory of their own user.
    entrypoint: [sh, -ec, 'mkdir -m 700 ~; cd; exec "$$@"', sh]
    command: [bash]
    environment: {HOME: /tmp/admin, KEYMOOT_CONF: /etc/keymoot/admin/operator.conf}
    volumes:
      - admin:/etc/keymoot/admin:ro
      - master-key:/etc/keymoot/master-key:ro

  # Needs the custodians and a directory; see docs/reference/containers.md.
  backup:
    <<: *container
    profiles: [admin]
    command: [/usr/libexec/keymoot/scheduled-backup]
    environment:
      KEYMOOT: keymoot
      CONFIG: /etc/keymoot/admin/operator.conf
      AUDIT_CONFIG: /etc/keymoot/admin/auditor.conf
      MASTER_KEY: /etc/keymoot/master-key/master.key
      CUSTODIANS: /etc/keymoot/custodians/*.crt
      QUORUM: "2"
      DIRECTORY: /var/backups/keymoot
    volumes:
      - admin:/etc/keymoot/admin:ro
      - master-key:/etc/keymoot/master-key:ro

volumes:
  ca:
  admin:
  master-key:
  servers:
  a-data:
  a-keys:
  b-data:
  b-keys:
  c-data:
  c-keys:
