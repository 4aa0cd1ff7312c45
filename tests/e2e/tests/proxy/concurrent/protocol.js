// Conventions that the clients, proxies and upstreams share.
const { createHash } = require("crypto");

/** The ports of an upstream. `tls` offers only HTTP/1.1, and `h2` is HTTP/2 over TLS. */
const PORTS = { http: 8001, tls: 8002, h2: 8003, h2c: 8004 };

/** The protocols of each upstream program. */
const PROTOCOLS = {
  nginx: ["http", "tls", "h2"],
  node: ["http", "tls", "h2", "h2c"],
  grpc: ["h2", "h2c"],
};

/** The port of each proxy. */
const PROXIES = { ours: 8443, nginx: 8444, haproxy: 8445 };

/** Returns the address of a program's first (0) or second (1) server. */
function addressOf(program, index) {
  return `127.0.${Object.keys(PROTOCOLS).indexOf(program) + 1}.${index + 1}`;
}

/** The proxies' routes: to a program's `first` server, to `both`, or to its DNS `name`. */
const ROUTES = Object.entries(PROTOCOLS).flatMap(([program, protocols]) => {
  const both = [0, 1].map((index) => addressOf(program, index));
  const groups = { first: [both[0]], both, name: [`${program}.test`] };
  return protocols.flatMap((protocol) =>
    Object.entries(groups).map(([group, hosts]) => ({
      name: `${program}-${protocol}-${group}`,
      program,
      protocol,
      group,
      servers: hosts.map((host) => `${host}:${PORTS[protocol]}`),
      isTls: protocol === "tls" || protocol === "h2",
      isHttp2: protocol.startsWith("h2"),
    })),
  );
});

/** Returns one part of the response to a request. No other request has the same. */
function responsePart(id, body, size) {
  const digest = createHash("sha256").update(body).digest("hex").slice(0, 8);
  return Buffer.alloc(size, `data: ${id} ${digest}\n\n`);
}

module.exports = { PORTS, PROTOCOLS, PROXIES, ROUTES, addressOf, responsePart };
