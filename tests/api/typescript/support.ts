import { randomUUID } from "node:crypto";
import { once } from "node:events";
import { createServer, type IncomingMessage, request, type ServerResponse } from "node:http";
import type { AddressInfo } from "node:net";
import { buffer } from "node:stream/consumers";
import { Client, type ClientOptions } from "kvcore";
import { onTestFinished } from "vitest";

export const url = process.env.KVCORE_URL!;
export const client = new Client(url);
export const STORED = { ack: "stored" } as const;

/** Return a key or a prefix that no other test uses. */
export const newKey = () => `typescript/${randomUUID()}/`;

export async function collect<T>(items: AsyncIterable<T>): Promise<T[]> {
  const result = [];
  for await (const item of items) result.push(item);
  return result;
}

export interface Reply {
  status: number;
  headers?: IncomingMessage["headers"];
  body?: string | Buffer;
}

/** What the proxy does with one request. `forward` sends it to the node. */
export type Fault = (response: ServerResponse, forward: () => Promise<Reply>) => unknown;

export function send(response: ServerResponse, { status, headers, body }: Reply): void {
  response.writeHead(status, headers).end(body);
}

export const pass: Fault = async (response, forward) => send(response, await forward());
export const lose: Fault = async (response, forward) => (await forward(), response.destroy());
export const freeze: Fault = (_, forward) => forward();
export const truncate: Fault = async (response, forward) => {
  const { status, headers, body } = await forward();
  response.writeHead(status, headers).write(body!.slice(0, -1), () => response.destroy());
};
export const respond =
  (status: number, body = "<html>", headers = {}): Fault =>
  (response) =>
    send(response, { status, headers, body });

export function buildProblem(status: number, name: string, outcome?: string) {
  return { type: `/problems/${name}`, title: name, status, detail: name, outcome };
}

export function refuse(status: number, name: string, outcome?: string, headers = {}): Fault {
  const body = JSON.stringify(buildProblem(status, name, outcome));
  return respond(status, body, { "Content-Type": "application/problem+json", ...headers });
}

/** Serve the node below /prefix. The first requests meet the faults, one each. */
export async function startProxy(faults: Fault[] = [], options: ClientOptions = {}) {
  const requests: IncomingMessage[] = [];
  const server = createServer({ maxHeaderSize: 1 << 20 }, async (incoming, response) => {
    const fault = faults[requests.push(incoming) - 1] ?? pass;
    const body = await buffer(incoming);
    const forward = async () => {
      const headers = { ...incoming.headers, host: new URL(url).host };
      const target = url + incoming.url!.slice("/prefix".length);
      const outgoing = request(target, { method: incoming.method, headers, agent: false }).end(body);
      const [reply] = (await once(outgoing, "response")) as [IncomingMessage];
      return {
        status: reply.statusCode!,
        headers: { ...reply.headers, connection: "keep-alive" },
        body: await buffer(reply),
      };
    };
    await fault(response, forward);
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  const stop = () => void (server.close(), server.closeAllConnections());
  onTestFinished(stop);
  const base = `http://127.0.0.1:${(server.address() as AddressInfo).port}/prefix/`;
  const retries = { initialDelayMs: 1, ...options.retries };
  return { client: new Client(base, { ...options, retries }), url: base, requests, stop };
}
