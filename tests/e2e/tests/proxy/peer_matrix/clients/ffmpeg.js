// ffmpeg only uploads, and does not wait for the response. So the upstream leaves its answer in a
// symbolic link, which appears atomically.
const { execFile } = require("child_process");
const fs = require("fs");
const { setTimeout: sleep } = require("timers/promises");
const { promisify } = require("util");
const { digest, serve } = require("./protocol");

serve(async ({ id, url, file }) => {
  const receipt = `receipt-${id}`;
  url.searchParams.set("receipt", receipt);
  // As raw audio, any file is copied unchanged.
  const copy = ["-f", "u8", "-i", file, "-c", "copy", "-f", "u8", url.href];
  await promisify(execFile)("ffmpeg", ["-nostdin", "-loglevel", "error", ...copy]);
  while (!fs.lstatSync(receipt, { throwIfNoEntry: false })) await sleep(50);
  return `1.1 200 ${await digest([fs.readlinkSync(receipt)])}`;
});
