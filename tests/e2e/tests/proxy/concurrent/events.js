// The events. Each one happens to a program's first server, and advances by the progress of the
// load, never by time. Each also checks that it has affected hsm-proxy.
const { execFile } = require("child_process");
const { promisify } = require("util");
const { KINDS } = require("./load");
const { PORTS, PROTOCOLS, PROXIES, ROUTES } = require("./protocol");
const { PROGRAMS, connects, hasExited } = require("./system");

/** The length of the servers' accept queues: the default of nginx and Node. */
const BACKLOG = 511;

/** nginx's default `keepalive_requests`. It then sends GOAWAY. */
const NGINX_REQUEST_LIMIT = 1000;

const LOW_STREAM_LIMIT = 8;

/** For events in which most clients may share a connection. The peers would fail them all. */
const WITHOUT_OVERSIZED = Object.keys(KINDS).filter((kind) => kind !== "oversized");

class Events {
  #run;
  #load;
  #program;
  #server;
  #firstRequest;

  constructor(run, load, program) {
    this.#run = run;
    this.#load = load;
    this.#program = program;
    this.#server = run.upstreams.servers[program]?.[0];
    this.#firstRequest = run.requests.length;
  }

  /** Nothing happens, and the load uses all programs and protocols. */
  async steady() {
    this.#load.start(ROUTES.filter(({ group }) => group === "both"));
    await this.#load.progress(250);
  }

  async reload() {
    await this.#startWithHeldRequests();
    await this.#drain(() => this.#server.reload());
    await this.#awaitReturn();
  }

  async restart() {
    await this.#startWithHeldRequests();
    await this.#drain(() => this.#server.stop());
    await this.#load.progress(60);
    await this.#server.start();
    await this.#awaitReturn();
  }

  async kill() {
    await this.#startWithHeldRequests();
    await this.#kill();
    await this.#load.progress(60);
    this.#load.release();
    await this.#server.start();
    await this.#awaitReturn();
  }

  /** The server is frozen before it has any connection, so every proxy needs a new one. */
  async fullAcceptQueue() {
    const protocol = this.#run.random.pick(PROTOCOLS[this.#program]);
    const routes = [...this.#routes("first"), ...this.#routes("both")];
    const [host, port] = [this.#server.host, PORTS[protocol]];
    await this.#replaceIdleServer();
    this.#server.signal("SIGSTOP");
    // Closed connections stay in the queue. It may already hold one from `Server.start`.
    const queued = parseInt(await sockets("listening", "src", host, port));
    for (let count = queued; count <= BACKLOG; count++) await connects(host, port);
    this.#load.start(routes.filter((route) => route.protocol === protocol));
    await this.#load.rampUp(0);
    await this.#load.expect("the full queue has delayed each proxy", async () => {
      const connecting = await sockets("syn-sent", "dst", host, port);
      return ["hsm-proxy", "nginx", "haproxy"].every((name) => connecting.includes(`"${name}"`));
    });
    this.#server.signal("SIGCONT");
    await this.#awaitReturn();
  }

  /** The server comes back with a low limit, and gets more long streams than that. */
  async lowStreamLimit() {
    this.#load.multiplexed = this.#run.random.pick([0, 0.75, 1]);
    this.#load.start(this.#routes("both", "http2"), WITHOUT_OVERSIZED);
    await this.#load.progress(60);
    if (this.#program === "nginx") {
      await this.#drain(() => this.#server.reload(LOW_STREAM_LIMIT));
    } else {
      await this.#kill();
      await this.#server.start(LOW_STREAM_LIMIT);
    }
    await this.#awaitReturn();
    this.#load.routes = [this.#run.random.pick(this.#routes("first", "http2"))];
    await this.#load.hold(this.#load.routes, ["held events"], 2 * LOW_STREAM_LIMIT);
    await this.#load.progress(120);
    await this.#load.stop();
    await this.#replaceIdleServer();
  }

  /** The name moves to the second server, and the first keeps running. */
  async changedDnsAnswer() {
    await this.#startWithHeldRequests("name");
    await this.#load.rampUp(0);
    const { names, servers } = this.#run.upstreams;
    const { host, instance } = servers[this.#program][1];
    names[`${this.#program}.test`] = host;
    await this.#load.expectWithRequests("hsm-proxy has left the old address", () => {
      const latest = this.#instances("ours").slice(-40);
      return latest.every((other) => other === instance);
    });
    await this.#load.expectWithRequests("the peers have used the new address", () =>
      Object.keys(PROXIES).every((proxy) => this.#instances(proxy).includes(instance)),
    );
  }

  /** Other clients of the same server must be served while forty downloads are paused. */
  async pausedDownloads() {
    this.#load.multiplexed = this.#run.random.pick([0, 0.9, 1]);
    const routes = [this.#run.random.pick(this.#routes("first", "http2"))];
    this.#load.start(routes, WITHOUT_OVERSIZED);
    await this.#load.hold(routes, ["paused", ...Array(9).fill("cancelled")], 40);
    // The downloads fill their windows during the first round.
    if (await this.#load.progress(100)) await this.#load.progress(100);
  }

  /** nginx closes an HTTP/2 connection that has reached its request limit. */
  async requestLimit() {
    // Separate clients may get separate upstream connections, and need 1,000 requests each.
    this.#load.multiplexed = 1;
    this.#load.start(this.#routes("first", "http2"), ["small", "post"]);
    const hasReachedLimit = () => {
      const executions = this.#run.upstreams.executions();
      return this.#requests()
        .flatMap(({ attempts }) => executions.get(attempts.ours.id) ?? [])
        .some(({ sequence }) => sequence === NGINX_REQUEST_LIMIT);
    };
    while (!hasReachedLimit() && this.#requests().length < 10 * NGINX_REQUEST_LIMIT) {
      if (!(await this.#load.progress(220))) return;
    }
    await this.#load.expect("a connection has reached nginx's limit", hasReachedLimit);
  }

  #routes(group, onlyHttp2) {
    const routes = ROUTES.filter((route) => route.program === this.#program);
    return routes.filter((route) => route.group === group && (route.isHttp2 || !onlyHttp2));
  }

  #requests() {
    return this.#run.requests.slice(this.#firstRequest);
  }

  /** Returns the servers that have answered a proxy during this event. */
  #instances(proxy) {
    return this.#requests().flatMap(({ attempts }) => attempts[proxy].instance ?? []);
  }

  async #startWithHeldRequests(group = "both") {
    this.#load.start(this.#routes(group));
    const routes = this.#routes(group === "both" ? "first" : group);
    await this.#load.hold(routes, ["held events", "held post", "paused"], 6);
    await this.#load.progress(60);
  }

  async #awaitReturn() {
    const isUsed = () => this.#instances("ours").includes(this.#server.instance);
    await this.#load.progress(60);
    await this.#load.expectWithRequests("hsm-proxy uses the server again", isUsed);
  }

  /**
   * Lets processes of the server finish their requests and exit.
   *
   * They close idle HTTP/1.1 connections without notice. No proxy can tell whether a POST that
   * crosses such a close was executed, so chance would decide which of the three loses one.
   * Therefore no new POST goes to an HTTP/1.1 route meanwhile. Held ones remain in flight.
   */
  async #drain(begin) {
    const load = this.#load;
    load.avoidsHttp1Posts = true;
    await load.progress(0);
    await load.rampUp(this.#run.random.below(60));
    const pids = await begin();
    await load.progress(60);
    load.release();
    await load.expect("the old processes have exited", () => pids.every(hasExited));
    await load.progress(1);
    load.avoidsHttp1Posts = false;
  }

  /** Kills the server, and records the period in which requests can have been in flight on it. */
  async #kill() {
    await this.#load.rampUp(this.#run.random.below(60));
    const kill = { program: this.#program, instance: this.#server.instance };
    kill.from = performance.now();
    await this.#server.kill();
    // A proxy that has answered a later request has also seen the closed connections.
    await this.#load.progress(1);
    this.#run.kills.push({ ...kill, to: performance.now() });
  }

  async #replaceIdleServer() {
    await this.#server.kill();
    await this.#server.start();
  }
}

/** Lists the TCP sockets in a state whose `src` or `dst` is this address, with their processes. */
async function sockets(state, end, host, port) {
  const args = ["-Htnp", "state", state, end, `${host}:${port}`];
  return (await promisify(execFile)(PROGRAMS.ss, args)).stdout;
}

/** Returns the events of a run, each with the program that it happens to. */
function schedule(random) {
  const programs = random.shuffle(["nginx", "node", "grpc"]);
  // grpcio cancels calls that arrive while it stops gracefully, whatever the proxy does.
  const [restarted, paused] = random.shuffle(["nginx", "node"]);
  const events = [
    ["reload", "nginx"],
    ["restart", restarted],
    ["kill", programs[0]],
    ["fullAcceptQueue", programs[1]],
    ["lowStreamLimit", programs[2]],
    ["changedDnsAnswer", random.pick(programs)],
    ["pausedDownloads", paused],
    ["requestLimit", "nginx"],
  ];
  return [["steady", "all"], ...random.shuffle(events)];
}

module.exports = { BACKLOG, Events, schedule };
