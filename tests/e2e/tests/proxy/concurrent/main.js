// Runs one seed, as PID 1 of its own namespaces. See concurrent.rs.
const assert = require("assert");
const { execFileSync } = require("child_process");
const fs = require("fs");
const { BACKLOG, Events, schedule } = require("./events");
const { Load } = require("./load");
const { startProxies } = require("./proxies");
const { Random } = require("./random");
const { PROGRAMS } = require("./system");
const { Upstreams } = require("./upstreams");
const { judge } = require("./verdict");

/** How many examples of one kind of finding a failure shows. */
const MAX_EXAMPLES = 3;

function configureNamespaces() {
  assert.equal(process.pid, 1, "this changes the network's settings, and needs its own namespaces");
  execFileSync(PROGRAMS.ip, ["link", "set", "lo", "up"]);
  fs.writeFileSync("resolv.conf", "nameserver 127.0.0.1\n");
  execFileSync("mount", ["--bind", "resolv.conf", "/etc/resolv.conf"]);
  fs.writeFileSync("/proc/sys/net/core/somaxconn", `${BACKLOG}`);
  // Paused downloads would otherwise fill several megabytes per socket.
  fs.writeFileSync("/proc/sys/net/ipv4/tcp_wmem", "4096 16384 131072");
  fs.writeFileSync("/proc/sys/net/ipv4/tcp_rmem", "4096 262144 262144");
}

async function main(seed) {
  configureNamespaces();
  const [random, upstreams] = [new Random(seed), new Upstreams()];
  const run = { seed, random, upstreams, requests: [], kills: [], findings: [] };
  await upstreams.start();
  await startProxies(random.pick(["power-of-two", "round-robin"]));
  for (const [event, program] of schedule(random)) {
    const load = new Load(run, `${event}(${program})`);
    await new Events(run, load, program)[event]();
    await load.stop();
  }
  console.log(`seed ${seed}: requests and failures, without oversized headers`);
  console.table(judge(run));
  for (const kind of new Set(run.findings.map(({ kind }) => kind))) {
    const details = run.findings.flatMap((each) => (each.kind === kind ? each.detail : []));
    const examples = details.slice(0, MAX_EXAMPLES).join("\n");
    console.log(`== ${kind}: ${details.length} times\n${examples}`);
  }
  process.exit(run.findings.length ? 1 : 0);
}

main(process.argv[2]);
