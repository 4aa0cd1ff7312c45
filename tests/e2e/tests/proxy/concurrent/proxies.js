// Starts the three proxies with the same routes. Their timeouts are too long to expire.
const fs = require("fs");
const { PROXIES, ROUTES } = require("./protocol");
const { PROGRAMS, configureNginx, connects, ensure, start } = require("./system");

function ours(balance) {
  const routes = ROUTES.map(({ name, protocol, servers, isTls }) => {
    const scheme = isTls ? "https" : protocol;
    // A short ejection brings a restarted server back in time for the next event.
    return `[[route]]
      site = "localhost"
      path = "/${name}"
      to = "${name}"
      [[upstream]]
      name = "${name}"
      servers = ${JSON.stringify(servers.map((server) => `${scheme}://${server}`))}
      balance = "${balance}"
      eject = "100ms"
      resolve-interval = "1s"
      ${isTls ? 'tls-ca = "site.pem"\ntls-name = "localhost"' : ""}`;
  });
  const timeouts = ["handshake", "sign", "header", "idle", "stall"]
    .concat("upstream-connect", "upstream-response")
    .map((key) => `${key} = "10m"`);
  const base = fs.readFileSync("base.toml", "utf8");
  const settings = `[proxy]\nworkers = 1\nredirect-listen = []`;
  const tables = [base.replace("[proxy]", settings), "[timeouts]", ...timeouts, ...routes];
  fs.writeFileSync("ours.toml", tables.join("\n"));
  return start("ours", PROGRAMS["hsm-proxy"], ["run", "--config", "ours.toml"]);
}

function nginx() {
  const upstreams = ROUTES.filter(({ group }) => group !== "name").map(({ name, servers }) => {
    const lines = servers.map((server) => `server ${server} max_fails=0;`);
    return `upstream ${name} { ${lines.join(" ")} keepalive 64; }`;
  });
  const locations = ROUTES.map(({ name, group, servers, isTls, isHttp2 }) => {
    // Only `grpc_pass` speaks HTTP/2, and only a variable is resolved again.
    const pass = isHttp2 ? "grpc_pass grpc" : "proxy_pass http";
    const to = group === "name" ? "$server" : name;
    return `location /${name}/ { set $server ${servers[0]}; ${pass}${isTls ? "s" : ""}://${to}; }`;
  });
  const http = `${upstreams.join("\n")}
    server {
      listen 127.0.0.1:${PROXIES.nginx} ssl http2;
      resolver 127.0.0.1 ipv6=off; large_client_header_buffers 4 32k;
      keepalive_requests 1000000; keepalive_timeout 10m; send_timeout 10m; grpc_read_timeout 10m;
      proxy_set_header Connection "";
      ${locations.join("\n")}
    }`;
  return start("nginx", PROGRAMS.nginx, configureNginx("nginx", http));
}

function haproxy() {
  const backends = ROUTES.map(({ name, protocol, servers, isHttp2 }) => {
    const tls = "ssl verify none";
    const options = { http: "", tls, h2: `${tls} alpn h2`, h2c: "proto h2" }[protocol];
    const lines = servers.map((server, index) => `server s${index} ${server} ${options}`);
    const reuse = isHttp2 ? "safe" : "always";
    return [`backend ${name}`, `http-reuse ${reuse}`, ...lines].join("\n");
  });
  const identity = ["site.pem", "site.key"].map((file) => fs.readFileSync(file));
  fs.writeFileSync("haproxy.pem", Buffer.concat(identity));
  fs.writeFileSync(
    "haproxy.cfg",
    `global
      nbthread 1
      maxconn 400
      tune.bufsize 32768
    resolvers dns
      nameserver local 127.0.0.1:53
    defaults
      mode http
      balance roundrobin
      option redispatch 1
      default-server resolvers dns resolve-prefer ipv4
      timeout connect 10m
      timeout client 10m
      timeout server 10m
    frontend front
      bind 127.0.0.1:${PROXIES.haproxy} ssl crt haproxy.pem alpn h2,http/1.1
      use_backend %[path,field(2,/)]
    ${backends.join("\n")}\n`,
  );
  return start("haproxy", PROGRAMS.haproxy, ["-db", "-f", "haproxy.cfg"]);
}

async function startProxies(balance) {
  const children = { ours: ours(balance), nginx: nginx(), haproxy: haproxy() };
  for (const [proxy, port] of Object.entries(PROXIES)) {
    await ensure(`${proxy} listens`, () => {
      if (children[proxy].exitCode === null) return connects("127.0.0.1", port);
      throw new Error(fs.readFileSync(`${proxy}.log`, "utf8"));
    });
  }
}

module.exports = { startProxies };
