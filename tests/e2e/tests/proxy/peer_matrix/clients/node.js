const { once } = require("events");
const fs = require("fs");
const http2 = require("http2");
const https = require("https");
const { digest, serve } = require("./protocol");

const isHttp2 = process.env.VERSION === "2";
const agent = new https.Agent({ keepAlive: true });
const sessions = {};

function open(url, method, headers) {
  if (!isHttp2) return https.request(url, { agent, method, headers });
  let session = sessions[url.origin];
  if (!session || session.closed || session.destroyed) {
    session = sessions[url.origin] = http2.connect(url).on("error", console.error);
  }
  return session.request({ ":method": method, ":path": url.pathname + url.search, ...headers });
}

serve(async ({ action, url, file, rate }) => {
  const headers = {};
  if (action === "post" || action === "expect") headers["content-length"] = fs.statSync(file).size;
  if (action === "expect") headers.expect = "100-continue";
  const request = open(url, action === "get" ? "GET" : "POST", headers).on("error", console.error);
  if (action === "expect") await once(request, "continue");
  if (action === "get") request.end();
  else fs.createReadStream(file).pipe(request);
  const [response] = await once(request, "response");
  return isHttp2
    ? `2 ${response[":status"]} ${await digest(request, rate)}`
    : `${response.httpVersion} ${response.statusCode} ${await digest(response, rate)}`;
});
