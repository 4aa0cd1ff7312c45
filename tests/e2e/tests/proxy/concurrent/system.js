// Starts processes, and waits for conditions.
const { spawn } = require("child_process");
const fs = require("fs");
const net = require("net");
const { setTimeout: sleep } = require("timers/promises");

/** The paths of `hsm-proxy`, `nginx`, `haproxy`, `python`, `ip` and `ss`. */
const PROGRAMS = JSON.parse(process.env.HSM_TEST_PROGRAMS);

/** A generous timeout for steps that take a fraction of a second on an idle machine. */
const TIMEOUT_MS = 60_000;

/** Polls a condition. Returns false on timeout. */
async function until(condition, timeout = TIMEOUT_MS) {
  const start = performance.now();
  while (!(await condition())) {
    const elapsed = performance.now() - start;
    if (elapsed > timeout) return false;
    await sleep(10 + elapsed / 20);
  }
  return true;
}

/** Like `until`, for a condition that the test can't continue without. */
async function ensure(description, condition) {
  const hasHappened = await until(condition, 2 * TIMEOUT_MS);
  if (!hasHappened) throw new Error(`timed out waiting until ${description}`);
}

/** Starts a program, and appends its output to `NAME.log`. */
function start(name, program, args) {
  const log = fs.openSync(`${name}.log`, "a");
  const child = spawn(program, args, { stdio: ["pipe", log, log] });
  fs.closeSync(log);
  child.stdin.on("error", () => {});
  return child;
}

/** Writes the configuration of an nginx with one worker, and returns its arguments. */
function configureNginx(name, http) {
  const paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
  fs.writeFileSync(
    `${name}.conf`,
    `daemon off; user root; pid ${name}.pid; error_log stderr;
    events { worker_connections 4096; }
    http {
      ${paths.map((path) => `${path}_temp_path ${name}-${path};`).join(" ")}
      access_log off; ssl_certificate site.pem; ssl_certificate_key site.key;
      proxy_http_version 1.1; proxy_buffering off; proxy_read_timeout 10m;
      ${http}
    }`,
  );
  return ["-p", process.cwd(), "-c", `${name}.conf`];
}

/** Opens a connection and closes it again. Returns whether the kernel accepted it. */
function connects(host, port) {
  return new Promise((resolve) => {
    const socket = net.connect(port, host, () => resolve(Boolean(socket.destroy())));
    socket.on("error", () => resolve(false));
  });
}

/** Returns a file of /proc/PID, or "" if the process is gone. */
function readProc(pid, file) {
  try {
    return fs.readFileSync(`/proc/${pid}/${file}`, "utf8");
  } catch {
    return "";
  }
}

function childrenOf(pid) {
  return readProc(pid, `task/${pid}/children`).split(" ").filter(Boolean).map(Number);
}

/** Whether all threads of a process have exited, and so its sockets are closed. */
function hasExited(pid) {
  const status = readProc(pid, "status");
  return status === "" || (/^State:\tZ/m.test(status) && /^Threads:\t1$/m.test(status));
}

module.exports = {
  PROGRAMS,
  TIMEOUT_MS,
  childrenOf,
  configureNginx,
  connects,
  ensure,
  hasExited,
  readProc,
  start,
  until,
};
