// As the clients' partner, this upstream also sends the headers that browsers need.
const { createHash } = require("crypto");
const fs = require("fs");
const { extname } = require("path");
const { pipeline } = require("stream/promises");
const { setTimeout: sleep } = require("timers/promises");

const TYPES = { ".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml" };

async function* paced(chunks, rate, gate) {
  let total = 0;
  for await (const chunk of chunks) {
    yield chunk;
    total += chunk.length;
    if (rate) await sleep((1000 * chunk.length) / rate);
    if (gate && total >= 256 * 1024) {
      fs.writeFileSync(gate, "");
      while (fs.existsSync(gate)) await sleep(50);
      gate = null;
    }
  }
}

async function handle(request, response) {
  const url = new URL(request.url, "http://upstream");
  const { delay, rate, gate, receipt, hints } = Object.fromEntries(url.searchParams);
  const file = url.pathname.slice(1);
  response.setHeader("access-control-allow-origin", "*");
  response.setHeader("timing-allow-origin", "*");
  response.setHeader("content-type", TYPES[extname(file)] ?? "application/octet-stream");
  if (file === "refuse") {
    response.statusCode = 413;
    return response.end("refused");
  }
  for (let index = 0; index < Number(hints ?? 0); index++) {
    response.writeEarlyHints({ link: `</hint-${index}.css>; rel=preload; as=style` });
  }
  await sleep(Number(delay ?? 0));
  if (request.method === "POST") {
    const hash = createHash("sha256");
    for await (const chunk of paced(request, Number(rate), gate)) hash.update(chunk);
    const digest = hash.digest("hex");
    // For a client that does not read the response.
    if (receipt) fs.symlinkSync(digest, receipt);
    return response.end(digest);
  }
  response.setHeader("cache-control", "max-age=3600");
  response.setHeader("content-length", fs.statSync(file).size);
  await pipeline(paced(fs.createReadStream(file), 0, gate), response);
}

// Longer than the proxy's idle timeout, so that no POST races with the close of its connection.
const options = { keepAliveTimeout: 75_000 };
require(process.env.VERSION === "2" ? "http2" : "http")
  .createServer(options, (request, response) => handle(request, response).catch(console.error))
  .listen(process.env.PORT, "0.0.0.0", 4096, () => console.log("ready"));
