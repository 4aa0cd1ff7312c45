// A Node upstream. Arguments: its name, its address, and its HTTP/2 stream limit (0: the default).
//
// The request's headers describe the response: `x-parts` parts of `x-size` bytes, `x-gap`
// milliseconds apart. With `x-hold: KEY`, it stops before part `x-hold-at` until KEY arrives on
// standard input. Each part repeats the request's id and the digest of its body.
const { once } = require("events");
const fs = require("fs");
const http = require("http");
const http2 = require("http2");
const https = require("https");
const readline = require("readline");
const { setTimeout: sleep } = require("timers/promises");
const { PORTS, responsePart } = require("./protocol");

const [name, host, streamLimit] = process.argv.slice(2);
const log = fs.openSync("executions", "a");
const input = readline.createInterface(process.stdin).setMaxListeners(0);
const released = new Set();
input.on("line", (key) => released.add(key));
const idleSockets = new Set();
const sessions = new Set();
let isStopping = false;

async function respond(request, response, body) {
  const { headers } = request;
  const id = headers["x-id"];
  // hsm-proxy probes a server that has failed.
  if (id === undefined) return response.end();
  // nginx sets these two when this is its application.
  const server = headers["x-server"] ?? name;
  const version = headers["x-version"] ?? `HTTP/${request.httpVersion}`;
  fs.writeSync(log, `${id} ${server} ${version} ${headers["x-sequence"] ?? 0}\n`);
  const [parts, size, gap] = ["x-parts", "x-size", "x-gap"].map((key) => Number(headers[key]));
  const part = responsePart(id, body, size);
  response.setHeader("x-id", id);
  response.setHeader("x-server", server);
  if (gap) response.setHeader("content-type", "text/event-stream");
  else response.setHeader("content-length", parts * size);
  for (let index = 0; index < parts; index++) {
    if (headers["x-hold-at"] === `${index}`) {
      while (!released.has(headers["x-hold"])) await once(input, "line");
    }
    if (index && gap) await sleep(gap);
    if (await new Promise((resolve) => response.write(part, resolve))) return;
  }
  response.end();
}

function serve(request, response) {
  if (request.httpVersionMajor === 1) {
    const { socket } = request;
    // Node still delivers a request that arrived with the end of the TLS handshake after
    // `becomeIdle` has closed its socket. Executing it without a response would not be graceful.
    if (socket.destroyed) return;
    idleSockets.delete(socket);
    if (isStopping) response.setHeader("connection", "close");
    response.on("finish", () => becomeIdle(socket));
  }
  const chunks = [];
  request.on("data", (chunk) => chunks.push(chunk));
  request.on("end", () => request.aborted || respond(request, response, Buffer.concat(chunks)));
}

function becomeIdle(socket) {
  if (isStopping) socket.destroy();
  else idleSockets.add(socket);
}

const [key, cert] = ["site.key", "site.pem"].map((file) => fs.readFileSync(file));
const tls = { key, cert, ecdhCurve: "X25519:P-256" };
const settings = Number(streamLimit) ? { maxConcurrentStreams: Number(streamLimit) } : {};
const servers = {
  http: http.createServer(serve).on("connection", becomeIdle),
  tls: https.createServer(tls, serve).on("secureConnection", becomeIdle),
  h2: http2.createSecureServer({ ...tls, settings }, serve),
  h2c: http2.createServer({ settings }, serve),
};
for (const [protocol, server] of Object.entries(servers)) {
  // On a slow machine, an idle timeout would race with the next request.
  server.keepAliveTimeout = 0;
  server.on("session", (session) => {
    sessions.add(session.on("close", () => sessions.delete(session)));
    if (isStopping) session.close();
  });
  server.listen(PORTS[protocol], host);
}

process.on("SIGQUIT", async () => {
  isStopping = true;
  const close = (server) => new Promise((resolve) => server.close(resolve));
  const closed = Object.values(servers).map(close);
  idleSockets.forEach((socket) => socket.destroy());
  sessions.forEach((session) => session.close());
  await Promise.all(closed);
  process.exit();
});
