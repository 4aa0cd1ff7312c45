// Requests $URL, and prints the counts that report.rs reads.
import http from "k6/http";

export default function () {
  http.get(__ENV.URL);
}

export function handleSummary({ metrics }) {
  // This metric is the rate of failures, so a failed request "passes".
  const { passes, fails } = metrics.http_req_failed.values;
  return { stdout: `served ${fails}, failed ${passes}\n` };
}
