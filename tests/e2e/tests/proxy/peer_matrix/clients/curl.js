// Runs one curl for the requests to an origin that arrive together, so that they share connections.
const { spawn } = require("child_process");
const fs = require("fs");
const { text } = require("stream/consumers");
const { setTimeout: sleep } = require("timers/promises");
const { digest, serve } = require("./protocol");

const HEADERS = { chunked: "Transfer-Encoding: chunked", expect: "Expect: 100-continue" };
const batches = new Map();

function optionsOf({ id, action, url, file }, output) {
  const options = [url, `--http${process.env.VERSION}`, "--cacert", "ca.crt", "--output", output];
  options.push("--write-out", `%{stderr}${id} %{http_version} %{http_code}%{errormsg}\n`);
  if (action === "get") return options;
  return [...options, "--data-binary", `@${file}`, "--header", HEADERS[action] ?? "Expect:"];
}

/** Returns curl's report, and the digest of its standard output. */
async function run(origin, requests) {
  await sleep(20);
  batches.delete(origin);
  // The first response goes through a pipe, so that a slow reader blocks curl.
  const options = requests.flatMap((request, index) =>
    index === 0 ? optionsOf(request, "-") : ["--next", ...optionsOf(request, `${request.id}.out`)],
  );
  if (requests.length > 1) options.unshift("--parallel");
  const curl = spawn("curl", ["--no-progress-meter", ...options]);
  return Promise.all([text(curl.stderr), digest(curl.stdout, requests[0].rate)]);
}

serve(async (request) => {
  const { id, url } = request;
  if (!batches.has(url.origin)) {
    const requests = [];
    batches.set(url.origin, { requests, result: run(url.origin, requests) });
  }
  const batch = batches.get(url.origin);
  const isFirst = batch.requests.push(request) === 1;
  const [report, piped] = await batch.result;
  const [, head] = report.match(new RegExp(`^${id} (.*)`, "m"));
  return `${head} ${isFirst ? piped : await digest(fs.createReadStream(`${id}.out`))}`;
});
