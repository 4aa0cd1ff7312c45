// Starts the browser that the argument names, and relays the driver protocol to page.js in it.
const { execFileSync, spawn } = require("child_process");
const { X509Certificate, createHash } = require("crypto");
const fs = require("fs");
const http = require("http");
const { createInterface } = require("readline");
const { text } = require("stream/consumers");

const version = process.env.VERSION;
const profile = fs.mkdtempSync(`${process.cwd()}/profile-`);

function chromium() {
  const key = new X509Certificate(fs.readFileSync("site.crt")).publicKey;
  const pin = createHash("sha256").update(key.export({ type: "spki", format: "der" }));
  return [
    "chromium",
    "--no-sandbox",
    "--no-first-run",
    "--no-proxy-server",
    "--disable-gpu",
    "--disable-dev-shm-usage",
    "--disable-background-networking",
    "--disable-component-update",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE *.test, EXCLUDE 127.0.0.1",
    // Otherwise one cell's slow link would make it hold back the requests of all cells.
    "--force-effective-connection-type=4G",
    `--user-data-dir=${profile}`,
    `--ignore-certificate-errors-spki-list=${pin.digest("base64")}`,
    // Chromium follows Alt-Svc only for certificates of public authorities.
    { 1.1: "--disable-http2", 2: "--disable-quic", 3: "--origin-to-force-quic-on=*" }[version],
  ];
}

function firefox() {
  execFileSync("certutil", ["-A", "-n", "ca", "-t", "C,,", "-i", "ca.crt", "-d", `sql:${profile}`]);
  const preferences = {
    "network.http.http2.enabled": version !== "1.1",
    "network.http.http3.disable_when_third_party_roots_found": false,
    "network.manage-offline-status": false,
    "network.notify.changed": false,
    "network.captive-portal-service.enabled": false,
    "network.connectivity-service.enabled": false,
    "network.proxy.type": 0,
    "browser.newtabpage.enabled": false,
    "datareporting.policy.dataSubmissionEnabled": false,
    "dom.ipc.processPrelaunch.enabled": false,
  };
  const line = ([name, value]) => `user_pref("${name}", ${value});\n`;
  fs.writeFileSync(`${profile}/user.js`, Object.entries(preferences).map(line).join(""));
  return ["firefox-esr", "--no-remote", "--profile", profile];
}

const server = http.createServer(async (request, response) => {
  if (request.method === "POST") {
    console.log(await text(request));
    response.end();
  } else if (request.url === "/lines") {
    response.writeHead(200, { "content-type": "text/event-stream" }).flushHeaders();
    createInterface(process.stdin).on("line", (line) => response.write(`data: ${line}\n\n`));
    console.log("ready");
  } else if (request.url === "/") {
    const script = fs.readFileSync(`${__dirname}/page.js`);
    response.setHeader("content-type", "text/html");
    response.end(`<!doctype html><body><script>${script}</script>`);
  } else {
    fs.readFile(`.${request.url}`, (_, content) => response.end(content));
  }
});
server.keepAliveTimeout = 0;
server.listen(0, "127.0.0.1", () => {
  const browser = process.argv[2];
  const [program, ...options] = { chromium, firefox }[browser]();
  const fragment = browser === "firefox" && version === "3" ? "#alt-svc" : "";
  options.push("--headless", `http://127.0.0.1:${server.address().port}/${fragment}`);
  spawn(program, options, { stdio: ["ignore", 2, 2] }).on("exit", () => process.exit(1));
});
