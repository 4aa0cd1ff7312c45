# Runs the engines, the proxy and an upstream. The engines and the proxy share only a socket
# directory. Build the images (see docs/deploy.md), then run in the repository root:
#
#   docker load --input target/images/hsm-engine.tar
#   docker load --input target/images/hsm-proxy.tar
#   (umask 077; head -c 32 /dev/urandom | base64 > unseal) && chown 991 unseal
#   alias dc='docker compose -f docker/compose.yaml'
#   dc up --detach engine
#
# Create the cluster, the proxy's passwordless user and the site's key (see docs/operations.md):
#
#   dc exec engine hsm cluster init
#   dc exec engine hsm cluster activate --admin alice
#   dc exec engine hsm login --user alice
#   dc exec engine hsm --user alice user create web --role crypto-user --peer-uid 990
#   dc exec --user 990 engine hsm --user web --peer key generate-asymmetric-pair ec --curve p256 --label www --usage tls-server
#   dc exec --user 990 engine hsm --user web --peer cert csr --key www --dns www.example.org > www.csr
#
# Have your CA sign www.csr, save the chain as docker/certs/www.example.org.pem, and start the
# remaining services:
#
#   dc up --detach
#
# With rootless Docker or Podman, the chown, memlock and the ports differ: see docs/deploy.md.
services:
  engine:
    image: localhost/hsm-engine:0.2.0
    pull_policy: never
    command: [hsm-engine, run, --config, /etc/hsm/engine.toml]
    user: "991:990"             # its sockets belong to the proxy's group
    network_mode: none          # the engines need no network
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    ulimits: { memlock: -1, core: 0 }
    stop_grace_period: 15s
    logging: &logging           # by default, Docker never rotates a container's log
      driver: json-file
      options: { max-size: 10m, max-file: "5" }
    restart: unless-stopped
    volumes:
      - ./engine.toml:/etc/hsm/engine.toml:ro
      - state:/var/lib/hsm-engine
      - sockets:/run/hsm-engine
    tmpfs: [/tmp]               # for the sessions of `hsm login`
    environment: { XDG_RUNTIME_DIR: /tmp }
    secrets: [unseal]

  proxy:
    image: localhost/hsm-proxy:0.2.0
    pull_policy: never
    command: [hsm-proxy, run, --config, /etc/hsm/proxy.toml]
    user: "990:990"
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    ports: ["443:8443", "80:8080"]
    stop_grace_period: 45s      # longer than timeouts.drain
    restart: unless-stopped
    logging: *logging
    depends_on: [engine, backend]
    volumes:
      - ./proxy.toml:/etc/hsm/proxy.toml:ro
      - ./certs:/etc/hsm/certs:ro   # chains only: there are no key files
      - proxy-state:/var/lib/hsm-proxy   # certificates from ACME
      - sockets:/run/hsm-engine

  backend:                      # replace with your web server
    image: docker.io/library/nginx:stable
    logging: *logging
    restart: unless-stopped

secrets:
  unseal: { file: ../unseal }

volumes:
  state:
  proxy-state:
  sockets:
