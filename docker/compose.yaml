# Serves a site through the proxy, with two engines in their own container. In this directory, run:
#
#   docker compose up
#
# The first run builds the images, or pulls them from HSM_REGISTRY, and creates the cluster. See
# docs/docker.md for the variables below, for rootless Docker, and for creating the cluster by hand.

# All clones on a machine share this default, and `down --volumes` in any of them deletes its keys.
# So it serves only localhost, and a real site sets COMPOSE_PROJECT_NAME.
name: hsm-proxy-trial

x-site: &site
  HSM_SITE: ${HSM_SITE:-localhost}
  HSM_UPSTREAM: ${HSM_UPSTREAM:-http://backend:80}
  HSM_ACME: ${HSM_ACME:-false}
  HSM_SERIAL: ${HSM_SERIAL:-1}

x-health: &health
  interval: 5s
  timeout: 10s
  start_period: 1m

x-builder: &builder
  file: images.yaml
  service: builder${HSM_REGISTRY:+-from-registry}

x-logging: &logging             # by default, Docker never rotates a container's log
  driver: json-file
  options: { max-size: 10m, max-file: "5" }

x-confined: &confined
  extends:
    file: images.yaml
    service: image${HSM_REGISTRY:+-from-registry}
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  logging: *logging

x-engine: &engine
  <<: *confined
  image: ${HSM_REGISTRY:-localhost}/hsm-engine:0.9.0
  user: "991:990"               # the sockets belong to the proxy's group
  network_mode: none
  tmpfs: [/tmp]                 # for the sessions of `hsm login`

services:
  files:                        # copies settings and scripts from the clone, and exits
    <<: *engine
    command: [sh, /repository/docker/scripts/files.sh]
    user: "0:990"
    cap_add: [DAC_OVERRIDE]     # to read a clone that was made with umask 077
    environment:
      <<: *site
      PROJECT: ${COMPOSE_PROJECT_NAME:-hsm-proxy-trial}
    volumes:
      - ..:/repository:ro
      - files:/files
      - state:/var/lib/hsm-engine:ro
      - former-docker:/former/docker:ro
      - former-hsm-proxy:/former/hsm-proxy:ro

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
    extends: *builder
    command: [sh, /files/engine.sh, run]
    healthcheck:
      <<: *health
      test: [CMD, hsm, cluster, info]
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

  setup:                        # creates the cluster and the site, checks edits, and exits
    <<: *engine
    command: [sh, /files/setup.sh]
    user: "0:990"               # to check each file as the user that will read it
    cap_add: [CHOWN, DAC_OVERRIDE, FOWNER, SETGID, SETUID]
    environment: *site
    depends_on:
      files: { condition: service_completed_successfully }
      engine: { condition: service_started }
    volumes:                    # also list here what you add to `engine` or `proxy`
      - files:/files:ro
      - ..:/repository:ro       # for ../unseal, which may not exist
      - ./certs:/etc/hsm/certs:ro
      - secrets:/run/secrets
      - state:/var/lib/hsm-engine
      - site:/etc/hsm/site
      - proxy-state:/var/lib/hsm-proxy
      - sockets:/run/hsm-engine

  proxy:
    <<: *confined
    image: ${HSM_REGISTRY:-localhost}/hsm-proxy:0.9.0
    extends: *builder
    command: [hsm-proxy, run, --config, /etc/hsm/site/proxy.toml]
    healthcheck:
      <<: *health
      test: [CMD, hsm-proxy, ready, --config, /etc/hsm/site/proxy.toml]
    extra_hosts: ["host.docker.internal:host-gateway"]
    user: "990:990"
    # Without 0.0.0.0, Docker also relays IPv6 clients, who then appear as its private address.
    # See docs/docker.md for IPv6.
    ports: ["0.0.0.0:443:8443", "0.0.0.0:80:8080"]
    stop_grace_period: 45s      # longer than timeouts.drain
    restart: unless-stopped
    depends_on:
      # After a rejected edit, the proxy starts with the last valid configuration.
      setup: { condition: service_completed_successfully, required: false }
      engine: { condition: service_started }
      backend: { condition: service_started }
    volumes:
      - ./certs:/etc/hsm/certs:ro   # chains only: there are no key files
      - site:/etc/hsm/site:ro
      - proxy-state:/var/lib/hsm-proxy   # certificates from ACME
      - sockets:/run/hsm-engine

  backend:                      # replace with your web server
    image: docker.io/library/nginx:stable
    logging: *logging
    restart: unless-stopped
    healthcheck:                # a TCP port is open; this works in any image that has grep
      <<: *health
      test: [CMD, grep, -qsE, ": 0+:.{4} 0+:0000 0A", /proc/net/tcp, /proc/net/tcp6]
    depends_on:
      files: { condition: service_completed_successfully }

volumes:
  files:
  secrets:
  state:
  site:
  proxy-state:
  sockets:
  # These reveal an installation under a former default name. They hold no data, which matters
  # because `down --volumes` may delete every volume in this list.
  former-docker: { name: docker_sockets }
  former-hsm-proxy: { name: hsm-proxy_sockets }
