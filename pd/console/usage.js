// Who is using the nodes: the senders with the most CPU time, and the totals by keyspace, user and host.

import { bar, byId, element } from "./dom.js";
import { compact, counted, size } from "./format.js";

const COLUMNS = ["Keyspace", "User", "Client", "Tag", "CPU", "", "Requests", "Keys read", "Keys written", "Sent"];
/** @type {[keyof Usage["totals"], string][]} */
const TOTALS = [
  ["keyspace", "Keyspaces"],
  ["user", "Users"],
  ["host", "Hosts"],
];

/** @type {(millisPerSecond: number) => string} */
const cpu = (millisPerSecond) => `${compact(millisPerSecond)} ms`;

/** @type {(name: string, value: string) => HTMLElement} */
const named = (name, value) => element("div", "", element("span", "muted", `${name} `), element("code", "", value));

/** @type {(sender: Sender) => HTMLElement[]} */
function describeTag({ tag, command, source, resource_group }) {
  const lines = [];
  if (tag.kind === "sql") lines.push(named("SQL digest", tag.sql_digest));
  if (tag.kind === "sql" && tag.plan_digest) lines.push(named("plan digest", tag.plan_digest));
  if (tag.kind === "text") lines.push(element("div", "", tag.text));
  if (tag.kind === "binary") lines.push(named("hex", tag.hex));
  if (tag.kind === "none") lines.push(named("no tag,", command));
  if (source) lines.push(named("source", source));
  if (resource_group) lines.push(named("resource group", resource_group));
  return lines;
}

/** @type {(row: UsageRow) => HTMLElement} */
function describeClient({ sender, ports, connections, stores }) {
  const more = connections > ports.length ? ` and ${counted(connections - ports.length, "other")}` : "";
  const from = ports.length ? `${connections > 1 ? "ports" : "port"} ${ports.join(", ")}${more}, ` : "";
  const to = stores.length > 1 ? counted(stores.length, "store") : `store ${stores[0]}`;
  return element("td", "client", sender.host ?? "the node", element("div", "muted", `${from}to ${to}`));
}

/** @type {(rates: Rates, total: number) => HTMLElement[]} */
function figures(rates, total) {
  const { cpu_ms = 0, requests = 0, read_keys = 0, write_keys = 0, response_bytes = 0 } = rates;
  const share = total ? cpu_ms / total : 0;
  const fill = bar([{ share, className: "fill", title: `${Math.round(100 * share)}% of the requests' CPU time` }]);
  const cells = [cpu(cpu_ms), fill, ...[requests, read_keys, write_keys].map(compact), size(response_bytes)];
  return cells.map((cell) => element("td", "tight", cell));
}

/** @type {(usage: Usage) => HTMLElement} */
function table({ rows, rest }) {
  const total = rows.reduce((sum, row) => sum + (row.rates.cpu_ms ?? 0), rest.cpu_ms ?? 0);
  const lines = rows.map((row) => {
    const { keyspace, user } = row.sender;
    const owner = [element("td", "keyspace", keyspace ?? "–"), element("td", "user", user ?? "–")];
    const tag = element("td", "tag", ...describeTag(row.sender));
    return element("tr", "", ...owner, describeClient(row), tag, ...figures(row.rates, total));
  });
  if (rest.cpu_ms) {
    const others = element("td", "muted", "All others");
    others.setAttribute("colspan", "4");
    lines.push(element("tr", "", others, ...figures(rest, total)));
  }
  const head = element("thead", "", element("tr", "", ...COLUMNS.map((title) => element("th", "", title))));
  return element("table", "", head, element("tbody", "", ...lines));
}

/** @type {(usage: Usage) => void} */
export function showUsage(usage) {
  // A refresh would take away the selection of a digest that is being copied.
  const selection = getSelection();
  if (selection && !selection.isCollapsed && byId("usage").contains(selection.anchorNode)) return;
  const silent = usage.not_reporting.map(({ id, address, reason }) =>
    element("p", "not-reporting", `Store ${id} (${address}) does not report: ${reason}.`),
  );
  const totals = TOTALS.filter(([kind]) => usage.totals[kind].length).map(([kind, title]) => {
    const parts = usage.totals[kind].map(([name, millis]) => element("span", "", element("bdi", "", name), ` ${cpu(millis)}`));
    return element("p", `totals totals-${kind}`, element("b", "", title), ...parts);
  });
  const empty = usage.seconds < 2 ? "The nodes have started to count." : "No requests.";
  byId("usage").replaceChildren(...silent, ...totals, usage.rows.length ? table(usage) : element("p", "muted", empty));
}

/** @type {(reason: string) => void} */
export function showNoUsage(reason) {
  byId("usage").replaceChildren(element("p", "muted", `No data: ${reason}`));
}
