const { execSync } = require("child_process");
const cluster = require("cluster");
const dns = require("dns/promises");
const http = require("http");
const os = require("os");

const routes = {
  "/worker": () => cluster.worker.id,
  "/child": () => execSync("id -u"),
  "/cpus": () => os.cpus().length,
  "/interface": () => Object.values(os.networkInterfaces()).flat().find((it) => !it.internal && it.family === "IPv4").address,
  "/resolve": () => dns.resolve4("app"),
};

if (cluster.isPrimary) {
  cluster.fork();
  cluster.fork();
} else {
  http.createServer(async (request, response) => response.end(String(await routes[request.url]()))).listen(3000);
}
