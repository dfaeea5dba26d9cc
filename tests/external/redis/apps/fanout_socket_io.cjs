// Socket.IO's adapter: what one server emits reaches the client of another.
const { createServer } = require("node:http");
const { Server } = require("socket.io");
const { io } = require("socket.io-client");
const { createAdapter } = require("@socket.io/redis-adapter");
const { createClient } = require("redis");
const { url, name, check, serve, midway, main } = require("./kit.cjs");

const start = async () => {
  const [pub, sub] = await Promise.all([1, 2].map(() => createClient({ url }).connect()));
  const http = createServer();
  return [new Server(http, { adapter: createAdapter(pub, sub, { key: name }) }), await serve(http)];
};
main(async () => {
  const [[one], [, address]] = [await start(), await start()];
  const client = io(address);
  await new Promise((done) => client.on("connect", done));
  const broadcast = (news) => {
    one.emit("news", news);
    return new Promise((done) => client.once("news", done));
  };
  check("received", await broadcast("rain"), "rain");
  await midway();
  check("received later", await broadcast("sun"), "sun");
  check("sockets of all servers", (await one.fetchSockets()).length, 1);
});
