// The verdict at the top of the page.

import { byId, element } from "./dom.js";
import { counted, size } from "./format.js";

/** @typedef {{ level: "problem" | "warning", text: string }} Finding */

/** The slow score of a store whose Raft log is stalled. */
const STALLED_SCORE = 100;
/** From this score on, a store gets no leaders. */
const SLOW_SCORE = 80;
/** PD takes a store for disconnected after this many seconds, unless the store is being removed. */
const SILENT_S = 20;
const FINDINGS_MAX = 12;

/** @type {(text: string) => Finding} */
const problem = (text) => ({ level: "problem", text });
/** @type {(text: string) => Finding} */
const warning = (text) => ({ level: "warning", text });

/** @type {(store: Store, state: State) => Finding | null} */
export function storeFinding(store, state) {
  const name = `Store ${store.id} (${store.address})`;
  const space = `${size(store.available)} of ${size(store.capacity)} available`;
  const progress = store.evacuation ? `: ${store.evacuation}` : "";
  if (store.silent_s >= SILENT_S) return problem(`${name} has sent no heartbeat for ${store.silent_s} s${progress}.`);
  if (store.slow_score >= STALLED_SCORE) return problem(`${name} has a stalled disk.`);
  if (store.is_stopping) return warning(`${name} is stopping.`);
  if (store.is_apply_busy) return warning(`${name} is catching up after its start.`);
  if (store.is_busy) return problem(`${name} is full and refuses writes: ${space}.`);
  if (store.slow_score >= SLOW_SCORE) return warning(`${name} has a slow disk and gives up its leaders.`);
  if (store.status === "Offline") return warning(`${name} is being removed${progress}.`);
  if (store.available < store.capacity * (1 - state.low_space_ratio)) {
    return warning(`${name} is low on space and gets no new replicas: ${space}.`);
  }
  return null;
}

/** @type {(state: State) => Finding[]} */
function regionFindings({ unhealthy_regions: counts, stores, regions }) {
  if (stores.length === 0) {
    return [warning('PD knows no nodes. If it has lost its data, start no empty node: run "basalt ctl recover-pd".')];
  }
  if (!counts || regions === 0) return [warning("PD is still checking the regions.")];
  const findings = [];
  if (counts.unavailable) findings.push(problem(`${counted(counts.unavailable, "region")} without a quorum.`));
  if (counts.leaderless) findings.push(problem(`${counted(counts.leaderless, "region")} without a known leader.`));
  if (counts.under_replicated) {
    findings.push(warning(`${counted(counts.under_replicated, "region")} with too few replicas.`));
  }
  return findings;
}

/** @type {(level: string, title: string, ...details: HTMLElement[]) => void} */
function show(level, title, ...details) {
  const section = byId("health");
  const content = element("div", "", element("h2", "", title), ...details);
  // A screen reader announces every replacement.
  if (section.textContent !== content.textContent) section.replaceChildren(content);
  section.className = level;
  document.title = `${title} · Basalt`;
}

/** @type {(state: State, members: Member[]) => void} */
export function showHealth(state, members) {
  const findings = [
    ...regionFindings(state),
    ...members.filter((member) => !member.health).map(({ name }) => problem(`PD member ${name} is unreachable.`)),
    ...state.stores.flatMap((store) => storeFinding(store, state) ?? []),
    // A leader of an older release sends none.
    ...(state.differences ?? []).map((text) => problem(`The data of ${text}. See "basalt ctl health".`)),
    ...(state.notices ?? []).map(({ is_problem: isProblem, message }) =>
      (isProblem ? problem : warning)(`${message.charAt(0).toUpperCase()}${message.slice(1)}.`),
    ),
  ].sort((a, b) => a.level.localeCompare(b.level));
  const items = findings.slice(0, FINDINGS_MAX).map(({ level, text }) => element("li", level, text));
  if (findings.length > FINDINGS_MAX) items.push(element("li", "", `${findings.length - FINDINGS_MAX} more`));
  const summary = [
    `${state.stores.filter((store) => store.silent_s < SILENT_S).length} of ${counted(state.stores.length, "node")} up`,
    `${members.filter((member) => member.health).length} of ${counted(members.length, "PD member")} up`,
    counted(state.regions, "region"),
  ];
  const level = findings[0]?.level ?? "healthy";
  const title = { problem: "Unhealthy", warning: "Needs attention", healthy: "Healthy" }[level];
  show(level, title, element("p", "", summary.join(" · ")), element("ul", "", ...items));
}

/** @type {(reason: string) => void} */
export function showUnreachable(reason) {
  show("problem", "No data from PD", element("p", "", `${reason}. Anything below is out of date.`));
}
