// The driver protocol of the clients that Node runs.
const { createHash } = require("crypto");
const { createInterface } = require("readline");
const { setTimeout: sleep } = require("timers/promises");

/** Passes each request to `exchange`, and prints its result. */
function serve(exchange) {
  console.log("ready");
  createInterface(process.stdin).on("line", async (line) => {
    const [id, action, url, file, rate] = line.split(" ");
    const request = { id, action, url: new URL(url), file, rate: Number(rate) };
    console.log(id, await exchange(request).catch(String));
  });
}

async function digest(body, rate) {
  const hash = createHash("sha256");
  for await (const chunk of body) {
    hash.update(chunk);
    if (rate) await sleep((1000 * chunk.length) / rate);
  }
  return hash.digest("hex");
}

module.exports = { digest, serve };
