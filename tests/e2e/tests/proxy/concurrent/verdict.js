// Checks the records of a run: the three invariants, and that the run was a real test of them.
const { HELD_KINDS, KINDS } = require("./load");
const { ROUTES } = require("./protocol");

const MIN_CONCURRENCY = 50;

/** The share of the requests that the peers may fail: of the whole run, and of one event. */
const MAX_PEER_FAILURES = { run: 0.1, event: 0.5 };

/** Returns a row of figures for each event, and adds to `run.findings`. */
function judge(run) {
  const executions = run.upstreams.executions();
  const report = (kind, detail) => run.findings.push({ kind, detail });
  const rows = {};
  const covered = new Set();
  for (const request of run.requests) {
    const { event, kind, route, method } = request;
    const { ours, nginx, haproxy } = request.attempts;
    const executed = executions.get(ours.id) ?? [];
    const instances = executed.map(({ instance }) => instance);
    const detail = `${ours.id}: ${kind} ${method} /${route.name}, executed by [${instances}]`;
    const overlaps = ({ from, to }) => ours.started < to && ours.ended > from;
    const kill = run.kills.find((each) => each.program === route.program && overlaps(each));
    const survivors = instances.filter((instance) => instance !== kill?.instance);
    // A killed server can't log what was still in its socket buffers. So a request counts as in
    // flight on it if it overlapped the kill, and no other server has executed it.
    const wasKilled = Boolean(kill) && survivors.length === 0;
    const peersServed = !nginx.failure && !haproxy.failure;

    if (ours.failure && peersServed && !wasKilled) {
      report(`failed during ${event}: ${ours.failure}`, detail);
    }
    // A GET may be repeated after its server was killed (RFC 9110, section 9.2.2).
    if ((method === "GET" ? survivors : instances).length > 1) {
      report(`executed twice during ${event}`, detail);
    }
    if (ours.isWrong || (!ours.failure && !instances.includes(ours.instance))) {
      report(`wrong response during ${event}`, detail);
    }

    if (ours.failure && wasKilled && instances.length) covered.add("a killed request");
    // The upstreams refuse most oversized headers, so these stay out of the figures.
    if (kind === "oversized") {
      if (ours.failure && !executed.length) covered.add(kind);
      continue;
    }
    if (!ours.failure && peersServed) {
      covered.add(kind).add(`${route.program} ${route.protocol} ${executed[0]?.version}`);
    }
    const row = (rows[event] ??= { requests: 0, killed: 0, ours: 0, peers: 0 });
    row.requests++;
    if (ours.failure) row[wasKilled ? "killed" : "ours"]++;
    if (!kill && !peersServed) row.peers++;
  }

  const required = [...Object.keys({ ...KINDS, ...HELD_KINDS })]
    .concat("a killed request")
    .concat(ROUTES.map((r) => `${r.program} ${r.protocol} HTTP/${r.isHttp2 ? "2.0" : "1.1"}`));
  for (const item of new Set(required)) {
    if (!covered.has(item)) report("not covered", item);
  }
  for (const [event, row] of Object.entries(rows)) {
    if (row.peers > MAX_PEER_FAILURES.event * row.requests) {
      report("not covered", `the peers failed too many requests during ${event}`);
    }
    row.concurrent = peakConcurrency(run.requests.filter((request) => request.event === event));
    if (row.concurrent < MIN_CONCURRENCY) report("not covered", `concurrency during ${event}`);
  }
  const total = (column) => Object.values(rows).reduce((sum, row) => sum + row[column], 0);
  if (total("peers") > MAX_PEER_FAILURES.run * total("requests")) {
    report("not covered", "the peers failed too many requests");
  }
  return rows;
}

function peakConcurrency(requests) {
  const changes = requests.flatMap(({ attempts: { ours } }) => [
    [ours.started, 1],
    [ours.ended, -1],
  ]);
  let [current, peak] = [0, 0];
  for (const [, change] of changes.sort(([a], [b]) => a - b)) {
    current += change;
    peak = Math.max(peak, current);
  }
  return peak;
}

module.exports = { judge };
