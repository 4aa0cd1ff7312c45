# Serves a site through the proxy, with two engines in their own container. In this directory, run:
#
#   docker compose up
#
# The first run builds the images and creates the cluster. See docs/deploy.md for the variables
# below, for rootless Docker, and for creating the cluster by hand.

x-site: &site
  HSM_SITE: ${HSM_SITE:-localhost}
  HSM_UPSTREAM: ${HSM_UPSTREAM:-http://backend:80}
  HSM_ACME: ${HSM_ACME:-false}
  HSM_SERIAL: ${HSM_SERIAL:-1}

x-build: &build
  context: ..
  dockerfile: docker/Dockerfile

x-logging: &logging             # by default, Docker never rotates a container's log
  driver: json-file
  options: { max-size: 10m, max-file: "5" }

x-confined: &confined
  pull_policy: never
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  logging: *logging

x-engine: &engine
  <<: *confined
  image: localhost/hsm-engine:0.4.0
  user: "991:990"               # the sockets belong to the proxy's group
  network_mode: none
  tmpfs: [/tmp]                 # for the sessions of `hsm login`

services:
  files:                        # copies settings and scripts from the clone, and exits
    <<: *engine
    command: [sh, /repository/docker/scripts/files.sh]
    user: "0:990"
    cap_add: [DAC_OVERRIDE]     # to read a clone that was made with umask 077
    volumes:
      - ..:/repository:ro
      - files:/files

  secret:                       # provides the unseal secret, and exits
    <<: *engine
    command: [sh, /files/secret.sh]
    depends_on:
      files: { condition: service_completed_successfully }
    volumes:
      - files:/files:ro
      - ..:/repository:ro       # for ../unseal, which may not exist
      - state:/state:ro
      # New volumes take their owner and mode from these two directories of the image.
      - secrets:/var/lib/hsm-engine
      - site:/run/hsm-engine

  engine:
    <<: *engine
    build: *build
    command:                    # prefers the original, so that a reload sees edits
      - sh
      - -c
      - |
        config=/etc/hsm/engine.toml
        [ -r $$config ] || config=/files/engine.toml
        exec hsm-engine run --config $$config
    ulimits:
      core: 0
      # Keeps the engines out of swap. Where the limit can't be raised, the container won't start.
      # memlock: -1
    stop_grace_period: 15s
    restart: unless-stopped
    depends_on:
      secret: { condition: service_completed_successfully }
    volumes:
      - ./engine.toml:/etc/hsm/engine.toml:ro
      - files:/files:ro
      - ..:/repository:ro       # for ../unseal, which may not exist
      - secrets:/run/secrets:ro
      - state:/var/lib/hsm-engine
      - sockets:/run/hsm-engine
    environment: { XDG_RUNTIME_DIR: /tmp }

  setup:                        # creates the cluster and the site, and exits
    <<: *engine
    command: [sh, /files/setup.sh]
    environment: *site
    depends_on:
      files: { condition: service_completed_successfully }
      engine: { condition: service_started }
    volumes:
      - files:/files:ro
      - secrets:/run/secrets
      - site:/etc/hsm/site
      - sockets:/run/hsm-engine

  proxy:
    <<: *confined
    image: localhost/hsm-proxy:0.4.0
    build: *build
    command: [hsm-proxy, run, --config, /etc/hsm/site/proxy.toml]
    environment: *site          # so that a change restarts the proxy
    user: "990:990"
    ports: ["443:8443", "80:8080"]
    stop_grace_period: 45s      # longer than timeouts.drain
    restart: unless-stopped
    depends_on:
      setup: { condition: service_completed_successfully }
      backend: { condition: service_started }
    volumes:
      - ./proxy.toml:/etc/hsm/proxy.toml:ro
      - ./certs:/etc/hsm/certs:ro   # chains only: there are no key files
      - site:/etc/hsm/site:ro
      - proxy-state:/var/lib/hsm-proxy   # certificates from ACME
      - sockets:/run/hsm-engine

  backend:                      # replace with your web server
    image: docker.io/library/nginx:stable
    logging: *logging
    restart: unless-stopped

volumes:
  files:
  secrets:
  state:
  site:
  proxy-state:
  sockets:
