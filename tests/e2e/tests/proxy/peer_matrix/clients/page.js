// Makes a browser's requests. The further actions `img`, `script` and `link` load such an element.
const sleep = (milliseconds) => new Promise((resolve) => setTimeout(resolve, milliseconds));
const discoveries = {};
const replies = [];

performance.setResourceTimingBufferSize(1e6);
new EventSource("/lines").onmessage = async ({ data }) => {
  const [id, action, url, file, rate] = data.split(" ");
  const reply = await exchange(action, `${url}&id=${id}`, file, Number(rate)).catch(String);
  if (replies.push(`${id} ${reply}`) > 1) return;
  await sleep(50);
  fetch("/", { method: "POST", body: replies.splice(0).join("\n") });
};

async function exchange(action, url, file, rate) {
  const { origin } = new URL(url);
  if (location.hash === "#alt-svc") await (discoveries[origin] ??= discoverHttp3(origin));
  let options = { cache: "no-store" };
  if (action === "post") {
    options = { method: "POST", body: await (await fetch(file)).arrayBuffer() };
  } else if (action !== "get") {
    await loadElement(action, url);
    // An element doesn't reveal its bytes, but the cache has them.
    options = { cache: "force-cache" };
  }
  const response = await fetch(url, options);
  const hex = await digest(response.body.getReader(), rate);
  const { nextHopProtocol, encodedBodySize, decodedBodySize } = await timingOf(url);
  const coding = encodedBodySize === decodedBodySize ? "" : " compressed";
  return `${nextHopProtocol.replace(/^\D+/, "")} ${response.status} ${hex}${coding}`;
}

/** Makes requests until the browser follows Alt-Svc. */
async function discoverHttp3(origin) {
  for (let attempt = 0; attempt < 20; attempt++) {
    const url = `${origin}/ca.crt?attempt=${attempt}`;
    await (await fetch(url)).text();
    if ((await timingOf(url)).nextHopProtocol === "h3") return;
    await sleep(100 * attempt);
  }
}

function loadElement(tag, url) {
  return new Promise((onload, reject) => {
    const source = tag === "link" ? { rel: "stylesheet", href: url } : { src: url };
    const onerror = () => reject(`the ${tag} did not load`);
    const properties = { crossOrigin: "anonymous", hidden: true, onload, onerror, ...source };
    document.body.append(Object.assign(document.createElement(tag), properties));
  });
}

async function digest(reader, rate) {
  const chunks = [];
  for (let chunk; (chunk = (await reader.read()).value); ) {
    chunks.push(chunk);
    if (rate) await sleep((1000 * chunk.length) / rate);
  }
  const hash = await crypto.subtle.digest("SHA-256", await new Blob(chunks).arrayBuffer());
  return Array.from(new Uint8Array(hash), (byte) => byte.toString(16).padStart(2, "0")).join("");
}

/** Returns the timing entry of the first request for a URL. */
async function timingOf(url) {
  while (performance.getEntriesByName(url).length === 0) await sleep(50);
  return performance.getEntriesByName(url)[0];
}
