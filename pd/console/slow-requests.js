// The recent slow requests, each with where its time went.

import { bar, byId, element } from "./dom.js";
import { clock, counted, duration, userKey } from "./format.js";

const STAGES = new Map([
  ["queue", "Queue"],
  ["latch_wait", "Latch wait"],
  ["lock_wait", "Lock wait"],
  ["cache_miss", "Cache miss"],
  ["propose", "Flow control or previous log write"],
  ["log_sync", "Log sync"],
  ["replication", "Replication"],
  ["apply", "Apply"],
  ["execution", "Execution or another wait"],
]);
/** Requests that finish this far apart get separate rows. */
const GROUP_MS = 1000;

/** @type {(stage: [string, number]) => string} */
const describe = ([stage, micros]) => `${STAGES.get(stage) ?? stage} ${duration(micros)}`;

/** @type {(stages: [string, number][]) => [string, number][]} */
const longestFirst = (stages) => [...stages].sort((a, b) => b[1] - a[1]);

/**
 * Groups the requests of one command that finished together, on one core and with one cause, as those of a batch do.
 * @type {(requests: SlowRequest[]) => SlowRequest[][]}
 */
function grouped(requests) {
  /** @type {{ key: string, members: SlowRequest[] }[]} */
  const groups = [];
  for (const request of [...requests].sort((a, b) => b.time_ms - a.time_ms)) {
    const { time_ms, store, core, command, stages, lock } = request;
    const key = JSON.stringify([store, core, command, longestFirst(stages)[0]?.[0], lock]);
    const group = groups.find((other) => other.key === key && other.members[0].time_ms - time_ms < GROUP_MS);
    if (group) group.members.push(request);
    else groups.push({ key, members: [request] });
  }
  return groups.map(({ members }) => members);
}

/**
 * Shows the slowest request of a group.
 * @type {(group: SlowRequest[]) => HTMLElement}
 */
function row(group) {
  const slowest = group.reduce((a, b) => (b.total_us > a.total_us ? b : a));
  const { store, core, region, command, total_us, stages, lock } = slowest;
  const [longest, ...others] = longestFirst(stages);
  const cause = element("td", "", element("b", "cause", longest ? describe(longest) : ""));
  const notable = others.filter(([, micros]) => micros >= total_us / 20);
  cause.append(element("span", "muted", notable.map((stage) => ` · ${describe(stage)}`).join("")));
  if (lock) {
    const primary = lock.primary ? [", primary ", element("code", "", userKey(lock.primary))] : [];
    const holder = ` held by transaction ${lock.start_ts}`;
    cause.append(element("div", "holder", element("code", "", userKey(lock.key || "?")), holder, ...primary));
  }
  const parts = stages.map((stage) => ({
    share: stage[1] / total_us,
    className: STAGES.has(stage[0]) ? `stage-${stage[0]}` : "fill",
    title: describe(stage),
  }));
  const otherRegions = new Set(group.map((request) => request.region)).size - 1;
  const more = otherRegions ? ` and ${counted(otherRegions, "other")}` : "";
  const place = `store ${store}, core ${core}${region ? `, region ${region}${more}` : ""}`;
  const name = group.length > 1 ? `${command} × ${group.length}` : command;
  const cells = [clock(group[0].time_ms), name, place, duration(total_us), bar(parts)];
  return element("tr", "", ...cells.map((cell) => element("td", "tight", cell)), cause);
}

let shown = "";

/** @type {(requests: SlowRequest[]) => void} */
export function showSlowRequests(requests) {
  // An unchanged table keeps its selection.
  if (shown === JSON.stringify(requests)) return;
  shown = JSON.stringify(requests);
  const titles = ["Finished", "Command", "Place", "Time", "Stages", "Cause"].map((title) => element("th", "", title));
  const head = element("thead", "", element("tr", "", ...titles));
  const table = element("table", "", head, element("tbody", "", ...grouped(requests).map(row)));
  const none = element("p", "muted", "No request has reached basalt.slow-request-threshold.");
  byId("slow-requests").replaceChildren(requests.length ? table : none);
}
