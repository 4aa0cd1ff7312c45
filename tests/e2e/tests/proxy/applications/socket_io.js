// Usage: socket_io.js PROXY_URL PORTS [COMMAND...]
//
// Runs a socket.io server on each of the comma-separated ports, and 30 long-polling clients, each
// with its own address. Then runs the command, and adds 30 more clients while the first continue.
// Prints the number of clients of each server, for both groups. Any failure ends the process.
const { execFileSync } = require('node:child_process');
const { once } = require('node:events');
const http = require('node:http');
const { Server } = require('socket.io');
const { io } = require('socket.io-client');

const [url, ports, command, ...commandArguments] = process.argv.slice(2);

async function serve(port, index) {
  const server = http.createServer({ keepAliveTimeout: 0 }).listen(port, '127.0.0.1');
  new Server(server).on('connection', (socket) => socket.on('who', (answer) => answer(index)));
  await once(server, 'listening');
}

function connect(_, index) {
  const client = io(url, {
    agent: new http.Agent({ keepAlive: true, localAddress: `127.0.${index + 1}.1` }),
    transports: ['polling'],
    withCredentials: true,
    reconnection: false,
    forceNew: true,
  });
  for (const event of ['connect_error', 'disconnect']) {
    client.on(event, (reason) => {
      console.error(`client ${index}: ${event}: ${reason}`);
      process.exit(1);
    });
  }
  return client;
}

async function talk(clients) {
  const counts = ports.split(',').map(() => 0);
  await Promise.all(clients.map(async (client) => {
    for (let round = 0; round < 3; round++) await client.emitWithAck('who');
    const server = await client.emitWithAck('who');
    counts[server]++;
  }));
  return counts;
}

(async () => {
  await Promise.all(ports.split(',').map(serve));
  const first = Array.from({ length: 30 }, connect);
  await talk(first);
  if (command) execFileSync(command, commandArguments);
  const second = Array.from({ length: 30 }, connect);
  console.log(JSON.stringify(await Promise.all([first, second].map(talk))));
  process.exit(0);
})();
