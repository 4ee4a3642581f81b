// The recent slow requests, each with where its time went.

import { bar, byId, element } from "./dom.js";
import { clock, duration, userKey } from "./format.js";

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

/** @type {(stage: [string, number]) => string} */
const describe = ([stage, micros]) => `${STAGES.get(stage) ?? stage} ${duration(micros)}`;

/** @type {(request: SlowRequest) => HTMLElement} */
function row({ time_ms, store, core, region, command, total_us, stages, lock }) {
  const [longest, ...others] = [...stages].sort((a, b) => b[1] - a[1]);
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
  const place = `store ${store}, core ${core}${region ? `, region ${region}` : ""}`;
  const cells = [clock(time_ms), command, place, duration(total_us), bar(parts)];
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
  const table = element("table", "", head, element("tbody", "", ...requests.map(row)));
  const none = element("p", "muted", "No request has reached basalt.slow-request-threshold.");
  byId("slow-requests").replaceChildren(requests.length ? table : none);
}
