// Works on the queue `work` of `jobs`, and prints each job when it starts. A job may be delivered only once.
// Usage: node worker.mjs http|grpc PORT
import { setTimeout as sleep } from "node:timers/promises";
import grpc from "@grpc/grpc-js";
import loader from "@grpc/proto-loader";

const [api, port] = process.argv.slice(2);
const TIMEOUT_S = 40;

async function work(payload, extend) {
  console.log(`${payload}`);
  await sleep(Math.random() * 1000);
  await extend();
  await sleep(Math.random() * 1000);
}

async function post(path, body) {
  const url = `http://127.0.0.1:${port}/v1/topics/public/default/jobs/subscriptions/work/${path}`;
  for (;;) {
    const [status, text] = await fetch(url, { method: "POST", body: JSON.stringify(body) })
      .then(async (response) => [response.status, await response.text()])
      .catch(() => [503]);
    if (status < 300) return text && JSON.parse(text);
    if (status < 502) throw new Error(`${path}: ${status} ${text}`);
    await sleep(100);
  }
}

async function overHttp() {
  for (;;) {
    const { messages } = await post(`pull?max_deliveries=1&visibility_timeout=${TIMEOUT_S}`, {});
    for (const { payload, receipt } of messages) {
      await work(payload, () => post(`extend?visibility_timeout=${TIMEOUT_S}`, { receipts: [receipt] }));
      await post("ack", { receipts: [receipt] });
    }
  }
}

async function overGrpc() {
  const { GatewayService } = grpc.loadPackageDefinition(loader.loadSync("gateway.proto", { defaults: true })).magnetar.api.v1;
  const gateway = new GatewayService(`127.0.0.1:${port}`, grpc.credentials.createInsecure(), { "grpc.enable_http_proxy": 0 });
  const unconfirmed = new Set();
  let call;
  for (;;) {
    call = gateway.subscribe();
    call.write({ open: { topic: "jobs", subscription: "work", maxInFlight: 8, maxDeliveries: 1, visibilityTimeoutSeconds: TIMEOUT_S } });
    call.write({ ack: { receipts: [...unconfirmed] } });
    call.on("data", ({ messages, acknowledged, expired }) => {
      if (expired.length) throw new Error(`expired: ${expired}`);
      acknowledged.forEach((receipt) => unconfirmed.delete(receipt));
      messages.forEach(async ({ payload, receipt }) => {
        await work(payload, () => call.write({ extend: { receipts: [receipt], visibilityTimeoutSeconds: TIMEOUT_S } }));
        unconfirmed.add(receipt);
        call.write({ ack: { receipts: [receipt] } });
      });
    });
    const error = await new Promise((resolve) => call.on("error", resolve));
    if (error.code !== grpc.status.UNAVAILABLE) throw error;
    await sleep(100);
  }
}

await (api === "grpc" ? overGrpc() : Promise.all(Array.from({ length: 8 }, overHttp)));
