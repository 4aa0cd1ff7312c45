// An Express application with its default settings. Arguments: the port, and the handlers' paths.
const app = require("express")();
const [port, ...paths] = process.argv.slice(2);
for (const path of paths) {
  app.all(path, (request, response) => {
    const lines = Object.entries(request.headers).map(([name, value]) => `${name}: ${value}\n`);
    response.set("X-Handler", "express").send(lines.join(""));
  });
}
app.get("/deny", (request, response) => response.sendStatus(401));
app.get("/grant", (request, response) => response.set("X-Auth-User", "ann").end());
app.listen(port, "127.0.0.1");
