// Reports the page's times to browser.rs, which answers with the next URL.
const times = {};
const fetches = [];
const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
const read = async (url, priority) => (await fetch(url, { priority })).arrayBuffer();
const download = (url) => fetches.push(read(url, "low"));

function urgent(url) {
  const measure = async () => {
    const start = performance.now();
    await read(url, "high");
    times.urgent = performance.now() - start;
  };
  fetches.push(sleep(2000).then(measure));
}

const image = (src) => Object.assign(new Image(), { src }).decode();

// All of these start together, so the last one to finish sets the time.
function lazy(load, url) {
  const measure = async () => {
    const start = performance.now();
    await load(url);
    times.lazy = performance.now() - start;
  };
  fetches.push(sleep(1500).then(measure));
}

onload = async () => {
  await Promise.allSettled(fetches);
  times.total = performance.now();
  const paint = () => performance.getEntriesByName("first-contentful-paint")[0];
  do await sleep(50);
  while (document.images.length && !paint());
  const [page] = performance.getEntriesByType("navigation");
  // A long response is unfinished, or has an entry for each range.
  const isAwaited = (it) => !it.name.includes("/Long");
  const resources = performance.getEntriesByType("resource").filter(isAwaited);
  times["first-paint"] = paint()?.startTime;
  times["dom-content-loaded"] = page.domContentLoadedEventStart;
  const report = {
    times,
    first_byte: page.responseStart,
    protocols: [...new Set([page, ...resources].map((it) => it.nextHopProtocol))],
    bytes: resources.reduce((sum, it) => sum + it.encodedBodySize, 0),
  };
  const body = `${JSON.stringify(report)}\n`;
  const next = await fetch("http://127.0.0.1:8000/", { method: "POST", body });
  location.replace(await next.text());
};
