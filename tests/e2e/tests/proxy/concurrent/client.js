// One client's connections to one proxy. It never retries, and checks every byte of a response.
const http2 = require("http2");
const https = require("https");
const tls = require("tls");
const { PROXIES, responsePart } = require("./protocol");

const TLS_OPTIONS = {
  host: "127.0.0.1",
  servername: "localhost",
  secureContext: tls.createSecureContext({ ca: [], ecdhCurve: "X25519:P-256" }),
  rejectUnauthorized: false,
};

class Client {
  #agent;
  #session;

  /** A multiplexing client sends concurrent requests over one HTTP/2 connection. */
  constructor(proxy, multiplexes) {
    this.proxy = proxy;
    this.multiplexes = multiplexes;
  }

  close() {
    this.#agent?.destroy();
    this.#session?.destroy();
    this.#agent = this.#session = undefined;
  }

  /**
   * Sends a request, and returns the record of this attempt. Once `done` resolves, `failure` says
   * why it was not served, and `isWrong` whether it received another request's response.
   */
  send(request) {
    const id = `${this.proxy}-${request.number}`;
    const isGrpc = request.route.program === "grpc";
    const isHttp2 = isGrpc || request.isHttp2 || this.multiplexes;
    const attempt = { id, started: performance.now(), received: 0 };
    attempt.done = new Promise((resolve) => {
      attempt.finish = (failure) => {
        if (attempt.ended) return;
        Object.assign(attempt, { failure, ended: performance.now() });
        if (isHttp2) outgoing.close(http2.constants.NGHTTP2_CANCEL);
        // After an error, a proxy may be about to close an HTTP/1.1 connection.
        if ((failure && !isHttp2) || (request.closes && !this.multiplexes)) this.close();
        resolve();
      };
    });
    const frame = isGrpc ? grpcMessage : (bytes) => bytes;
    const content = Buffer.alloc(request.bodySize, id);
    const body = request.method === "POST" ? frame(content) : undefined;
    const part = frame(responsePart(id, content, request.size));
    const headers = {
      "x-id": id,
      "x-parts": request.parts,
      "x-size": request.size,
      "x-gap": request.gap,
      ...request.headers,
      ...(isGrpc && { "content-type": "application/grpc", te: "trailers" }),
      ...(body && !isGrpc && { "content-length": body.length }),
    };
    const path = `/${request.route.name}/Call`;
    const onResponse = (status, head, stream) => {
      attempt.instance = head["x-server"];
      attempt.isWrong = (head["x-id"] ?? id) !== id;
      if (status !== 200) attempt.finish(`status ${status}`);
      else readBody(request, attempt, part, stream, isGrpc && head);
    };
    const send = isHttp2 ? this.#sendHttp2 : this.#sendHttp1;
    const outgoing = send.call(this, request.method, path, headers, onResponse);
    outgoing.on("error", (error) => attempt.finish(error.code));
    outgoing.on("close", () => "instance" in attempt || attempt.finish("closed"));
    outgoing.end(body);
    return attempt;
  }

  #sendHttp1(method, path, headers, onResponse) {
    this.#agent ??= new https.Agent({ ...TLS_OPTIONS, keepAlive: true, maxSockets: 1 });
    const options = { agent: this.#agent, port: PROXIES[this.proxy], method, path, headers };
    return https.request(options, (response) =>
      onResponse(response.statusCode, response.headers, response),
    );
  }

  #sendHttp2(method, path, headers, onResponse) {
    if (!this.#session || this.#session.closed || this.#session.destroyed) {
      const port = PROXIES[this.proxy];
      const createConnection = () => tls.connect({ ...TLS_OPTIONS, port, ALPNProtocols: ["h2"] });
      this.#session = http2.connect(`https://localhost:${port}`, { createConnection });
      // The stream reports the error too.
      this.#session.on("error", () => {});
    }
    const stream = this.#session.request({ ":method": method, ":path": path, ...headers });
    return stream.on("response", (head) => onResponse(head[":status"], head, stream));
  }
}

/** `grpcHead` is the head of a gRPC response, which has the status if there are no trailers. */
function readBody(request, attempt, part, stream, grpcHead) {
  let grpcStatus = grpcHead ? grpcHead["grpc-status"] : "0";
  stream.on("trailers", (trailers) => (grpcStatus = trailers["grpc-status"]));
  stream.on("data", async (chunk) => {
    const isFirst = attempt.received === 0;
    for (let offset = 0; offset < chunk.length; ) {
      const expected = part.subarray(attempt.received % part.length);
      const length = Math.min(expected.length, chunk.length - offset);
      attempt.isWrong ||= chunk.compare(expected, 0, length, offset, offset + length) !== 0;
      attempt.received += length;
      offset += length;
    }
    if (request.readDelay) {
      stream.pause();
      setTimeout(() => stream.resume(), request.readDelay);
    } else if (request.pausedUntil && isFirst) {
      stream.pause();
      await request.pausedUntil;
      if (request.isCancelled) attempt.finish();
      else stream.resume();
    }
  });
  const finish = () => {
    if (attempt.received !== part.length * request.parts) {
      attempt.finish(grpcHead && grpcStatus ? `grpc-status ${grpcStatus}` : "truncated");
    } else {
      attempt.finish(grpcStatus === "0" ? undefined : `grpc-status ${grpcStatus}`);
    }
  };
  stream.on("end", finish).on("close", finish);
  stream.on("error", (error) => attempt.finish(error.code));
}

function grpcMessage(bytes) {
  const prefix = Buffer.alloc(5);
  prefix.writeUInt32BE(bytes.length, 1);
  return Buffer.concat([prefix, bytes]);
}

module.exports = { Client };
