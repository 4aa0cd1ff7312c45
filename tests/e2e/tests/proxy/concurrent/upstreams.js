// The upstream servers, which all proxies share, their log of executions, and their name server.
const dgram = require("dgram");
const { once } = require("events");
const fs = require("fs");
const { PORTS, PROTOCOLS, addressOf } = require("./protocol");
const system = require("./system");

const { PROGRAMS, childrenOf, connects, ensure, hasExited } = system;

/** The address of the Node server that generates the responses of both nginx servers. */
const APPLICATION = "127.0.9.1";

class Server {
  #generation = 0;

  constructor(program, host) {
    this.program = program;
    this.host = host;
    this.ports = PROTOCOLS[program].map((protocol) => PORTS[protocol]);
  }

  /** The name in responses and in the log. It changes with each start and reload. */
  get instance() {
    return `${this.program}@${this.host}/${this.#generation}`;
  }

  get #name() {
    return `${this.program}-${this.host}`;
  }

  get #pids() {
    return [this.child.pid, ...childrenOf(this.child.pid)];
  }

  async start(streamLimit = 0) {
    this.#generation++;
    const args = [this.instance, this.host, streamLimit];
    const script = `${__dirname}/${this.program === "grpc" ? "grpc_server.py" : "node_server.js"}`;
    const command = {
      nginx: () => [PROGRAMS.nginx, this.#configureNginx(streamLimit)],
      node: () => [process.execPath, [...process.execArgv, script, ...args]],
      grpc: () => [PROGRAMS.python, [script, ...args]],
    }[this.program]();
    this.child = system.start(this.#name, ...command);
    for (const port of this.ports) {
      await ensure(`${this.instance} listens`, () => connects(this.host, port));
    }
    if (this.program === "nginx") await ensure("nginx has a worker", () => this.#pids.length > 1);
  }

  signal(signal) {
    const pids = this.#pids;
    pids.forEach((pid) => process.kill(pid, signal));
    return pids;
  }

  async kill() {
    const pids = this.signal("SIGKILL");
    await ensure(`${this.instance} exits`, () => pids.every(hasExited));
  }

  /** Begins a graceful stop. Returns the processes that are finishing their requests. */
  async stop() {
    const pids = this.#pids;
    this.child.kill("SIGQUIT");
    const isClosed = async () => !(await connects(this.host, this.ports[0]));
    await ensure(`${this.instance} stops listening`, isClosed);
    return pids;
  }

  /** Like `stop`, but a new nginx worker takes over the listeners. */
  async reload(streamLimit = 0) {
    const [, worker] = this.#pids;
    this.#generation++;
    this.#configureNginx(streamLimit);
    this.child.kill("SIGHUP");
    const isDraining = () => system.readProc(worker, "cmdline").includes("shutting down");
    await ensure("nginx reloads", () => isDraining() || hasExited(worker));
    return [worker];
  }

  #configureNginx(streamLimit) {
    return system.configureNginx(
      this.#name,
      `upstream application { server ${APPLICATION}:${PORTS.http}; keepalive 256; }
      server {
        listen ${this.host}:${PORTS.http};
        listen ${this.host}:${PORTS.tls} ssl;
        listen ${this.host}:${PORTS.h2} ssl http2;
        ${streamLimit ? `http2_max_concurrent_streams ${streamLimit};` : ""}
        location / {
          proxy_pass http://application; proxy_next_upstream off;
          proxy_set_header Connection ""; proxy_set_header X-Server ${this.instance};
          proxy_set_header X-Version $server_protocol;
          proxy_set_header X-Sequence $connection_requests;
        }
      }`,
    );
  }
}

class Upstreams {
  /** The two servers of each program. */
  servers = {};
  /** The address of each name in the DNS. */
  names = {};
  #application = new Server("node", APPLICATION);
  #log = fs.openSync("executions", "a+");
  #unread = "";
  #executions = new Map();

  async start() {
    for (const program of Object.keys(PROTOCOLS)) {
      this.servers[program] = [0, 1].map((index) => new Server(program, addressOf(program, index)));
      this.names[`${program}.test`] = addressOf(program, 0);
    }
    const socket = dgram.createSocket("udp4");
    socket.on("message", (query, peer) => socket.send(this.#answer(query), peer.port));
    await once(socket.bind(53, "127.0.0.1"), "listening");
    await Promise.all(this.#all.map((server) => server.start()));
  }

  get #all() {
    return [this.#application, ...Object.values(this.servers).flat()];
  }

  /** Lets the responses that are held with this key continue. */
  release(key) {
    this.#all.forEach((server) => server.child.stdin.write(`${key}\n`));
  }

  /** Returns the executions of each request id. A server logs one before it responds. */
  executions() {
    const lines = (this.#unread + fs.readFileSync(this.#log, "latin1")).split("\n");
    this.#unread = lines.pop();
    for (const line of lines) {
      const [id, instance, version, sequence] = line.split(" ");
      const earlier = this.#executions.get(id) ?? [];
      this.#executions.set(id, [...earlier, { instance, version, sequence: Number(sequence) }]);
    }
    return this.#executions;
  }

  /** Answers a DNS query (RFC 1035, section 4.1). Names have only an A record. */
  #answer(query) {
    const labels = [];
    let offset = 12;
    for (; query[offset]; offset += query[offset] + 1) {
      labels.push(query.toString("latin1", offset + 1, offset + 1 + query[offset]));
    }
    const address = query.readUInt16BE(offset + 1) === 1 && this.names[labels.join(".")];
    const header = [query[0], query[1], 0x85, 0x80, 0, 1, 0, address ? 1 : 0, 0, 0, 0, 0];
    const record = address ? [0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 1, 0, 4, ...address.split(".")] : [];
    return Buffer.from([...header, ...query.subarray(12, offset + 5), ...record]);
  }
}

module.exports = { Upstreams };
