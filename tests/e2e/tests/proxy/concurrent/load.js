// The load during one event. Each client sends a request to all proxies at once, and the next one
// when all have answered. So the proxies get the same requests, however fast they are.
const { setTimeout: sleep } = require("timers/promises");
const { Client } = require("./client");
const { PROXIES } = require("./protocol");
const { Random } = require("./random");
const { TIMEOUT_MS, until } = require("./system");

const CLIENTS = 56;

/** How much longer than hsm-proxy a peer may take. It then counts as having failed the request. */
const PEER_GRACE_MS = 20_000;

/** The rounds of requests that `expectWithRequests` tries even if its time is over. */
const MIN_ROUNDS = 20;

const PART_SIZE = 32 * 1024;

/** The requests of the ordinary clients. `weight` is their relative frequency. */
const KINDS = {
  small: { weight: 50, create: (random) => ({ size: 32 + random.below(2000) }) },
  post: { weight: 34, create: (random) => ({ method: "POST", bodySize: random.below(8000) }) },
  events: { weight: 8, create: (random) => ({ parts: 2 + random.below(4), gap: 10 }) },
  slow: { weight: 3, create: () => ({ parts: 6, size: PART_SIZE, readDelay: 5 }) },
  // The first size exceeds the limits of nginx and gRPC, and the second also that of Node.
  oversized: {
    weight: 3,
    create: (random) => ({ headers: { cookie: "c=".padEnd(random.pick([12e3, 20e3]), "X") } }),
  },
};

/** Requests that stay in flight until `Load.release`. */
const HELD_KINDS = {
  "held events": (hold) => ({ parts: 3, gap: 1, headers: { ...hold, "x-hold-at": 1 } }),
  "held post": (hold) => ({ method: "POST", bodySize: 99, headers: { ...hold, "x-hold-at": 0 } }),
  paused: (_, pausedUntil) => ({ parts: 24, size: PART_SIZE, pausedUntil }),
  // Larger than all buffers and windows on its way.
  cancelled: (_, pausedUntil) => ({ parts: 999, size: PART_SIZE, pausedUntil, isCancelled: true }),
};

function newClient(multiplexes = false) {
  return Object.keys(PROXIES).map((proxy) => new Client(proxy, multiplexes));
}

/** The ordinary clients keep their connections from one event to the next. */
const clients = Array.from({ length: CLIENTS }, () => newClient());

/** A connection that several clients share, as behind a CDN. */
const sharedClient = newClient(true);

class Load {
  /** Whether a server is closing its idle connections. See `drain` in events.js. */
  avoidsHttp1Posts = false;
  /** The fraction of the clients that share one connection. */
  multiplexed = 0.25;
  #pending = new Set();
  #run;
  #random;
  #loops = [];
  #isStopping = false;
  /** The number of requests at which clients wait. So a slow machine gets no more of them. */
  #limit = 0;
  #waiting = [];
  #answered = 0;
  /** Releases the held requests. */
  #release = () => {};

  constructor(run, event) {
    this.#run = run;
    this.event = event;
    this.#random = new Random(run.seed, event);
  }

  /** Starts the ordinary clients. They send requests as `rampUp` and `progress` allow. */
  start(routes, kinds = Object.keys(KINDS)) {
    this.routes = routes;
    const weighted = kinds.flatMap((kind) => Array(KINDS[kind].weight).fill(kind));
    this.#loops = clients.map(async (ownClient, index) => {
      const client = index < this.multiplexed * CLIENTS ? sharedClient : ownClient;
      const random = new Random(this.#run.seed, this.event, index);
      while (!this.#isStopping) {
        if (this.#run.requests.length >= this.#limit) {
          await new Promise((resolve) => this.#waiting.push(resolve));
          continue;
        }
        const [route, kind] = [random.pick(this.routes), random.pick(weighted)];
        const isAvoided = kind === "post" && !route.isHttp2 && this.avoidsHttp1Posts;
        const closes = random.below(200) === 0;
        const shape = { isHttp2: index % 2 === 0, closes, ...KINDS[kind].create(random) };
        if (!isAvoided) await this.#send(client, route, kind, shape).done;
      }
    });
  }

  /** Waits for a condition. Reports a finding if no request is answered for a long time. */
  async expect(description, condition) {
    let answered;
    do {
      answered = this.#answered;
      if (await until(condition)) return true;
    } while (answered !== this.#answered);
    return this.#reportTimeout(description);
  }

  /** Like `expect`, for a condition that further requests bring about. */
  async expectWithRequests(description, condition) {
    const deadline = performance.now() + TIMEOUT_MS;
    for (let round = 0; !condition(); round++) {
      if (round > MIN_ROUNDS && performance.now() > deadline) {
        return this.#reportTimeout(description);
      }
      // The proxies may be waiting for a timer, which more requests would not shorten.
      await sleep(Math.min(100 * round, 1000));
      if (!(await this.progress(CLIENTS / 2))) return false;
    }
    return true;
  }

  /** Returns when `count` more requests have started, and the clients are still at full speed. */
  async rampUp(count) {
    const end = this.#allow(count + CLIENTS) - CLIENTS;
    const haveStarted = () => this.#run.requests.length >= end;
    await this.expect(`${count} more requests have started`, haveStarted);
  }

  /** Waits until `count` more requests, and all earlier ones that are not held, are answered. */
  async progress(count) {
    const end = this.#allow(count);
    const isDone = () =>
      this.#run.requests.length >= end && [...this.#pending].every((request) => request.released);
    return this.expect(`${count} more requests are answered`, isDone);
  }

  /** Starts further clients with one held request each, and waits until those are in flight. */
  async hold(routes, kinds, count) {
    const released = new Promise((resolve) => (this.#release = resolve));
    released.then(() => this.#run.upstreams.release(this.event));
    const held = Array.from({ length: count }, (_, index) => {
      const kind = kinds[index % kinds.length];
      const shape = HELD_KINDS[kind]({ "x-hold": this.event }, released);
      Object.assign(shape, { released, closes: true, isHttp2: this.#random.below(2) === 0 });
      const client = newClient();
      // Only hsm-proxy has to share. HAProxy lets paused streams starve their connection's others.
      if (index < this.multiplexed * count) client[0] = sharedClient[0];
      return this.#send(client, this.#random.pick(routes), kind, shape);
    });
    const haveArrived = (proxy) => {
      const executions = this.#run.upstreams.executions();
      return held.every(({ kind, attempts: { [proxy]: attempt } }) => {
        const hasArrived = kind === "held post" ? executions.has(attempt.id) : attempt.received;
        return hasArrived || attempt.ended;
      });
    };
    await this.expect(`${count} long requests are in flight`, () => haveArrived("ours"));
    await until(() => Object.keys(PROXIES).every(haveArrived), PEER_GRACE_MS);
  }

  release() {
    this.#release();
  }

  async stop() {
    this.#isStopping = true;
    this.#allow(0);
    this.release();
    await this.expect("all requests are answered", () => this.#pending.size === 0);
    for (const { attempts } of this.#pending) {
      Object.values(attempts).forEach((attempt) => attempt.finish("no response"));
    }
    await Promise.all(this.#loops);
  }

  #allow(count) {
    this.#limit = Math.max(this.#limit, this.#run.requests.length + count);
    this.#waiting.splice(0).forEach((wake) => wake());
    return this.#limit;
  }

  #reportTimeout(description) {
    const waiting = [...this.#pending].filter(({ attempts }) => !attempts.ours.ended);
    const detail = `timed out waiting until ${description}; ${waiting.length} requests pending`;
    this.#run.findings.push({ kind: `no progress during ${this.event}`, detail });
    return false;
  }

  #send(client, route, kind, shape) {
    const { requests } = this.#run;
    const request = { method: "GET", bodySize: 0, parts: 1, size: 64, gap: 0, ...shape };
    Object.assign(request, { number: requests.length, event: this.event, route, kind });
    if (route.program === "grpc") request.method = "POST";
    const attempts = client.map((each) => [each.proxy, each.send(request)]);
    request.attempts = Object.fromEntries(attempts);
    requests.push(request);
    this.#pending.add(request);
    request.done = this.#complete(request);
    return request;
  }

  async #complete(request) {
    const attempts = Object.values(request.attempts);
    await request.attempts.ours.done;
    await request.released;
    const abandon = () => attempts.forEach((attempt) => attempt.finish("no response"));
    const timer = setTimeout(abandon, PEER_GRACE_MS);
    await Promise.all(attempts.map((attempt) => attempt.done));
    clearTimeout(timer);
    this.#pending.delete(request);
    this.#answered++;
  }
}

module.exports = { HELD_KINDS, KINDS, Load };
