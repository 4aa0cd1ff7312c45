-- Prints the counts that report.rs reads. wrk's own report omits the errors if there are none.
function done(summary)
  local e = summary.errors
  local failed = e.connect + e.read + e.write + e.status + e.timeout
  io.write(string.format("served %d, failed %d\n", summary.requests - e.status, failed))
end
