// The verdict at the top of the page. PD's leader runs the checks.

import { byId, element } from "./dom.js";
import { counted } from "./format.js";

/** @typedef {{ level: "problem" | "warning", text: string }} Finding */

/** PD takes a store for disconnected after this many seconds, unless the store is being removed. */
const SILENT_S = 20;
const FINDINGS_MAX = 12;

/** @type {(text: string) => Finding} */
const problem = (text) => ({ level: "problem", text });
/** @type {(text: string) => Finding} */
const warning = (text) => ({ level: "warning", text });

/** @type {(finding: ReportedFinding) => Finding} */
const fromReport = ({ is_problem: isProblem, message }) =>
  (isProblem ? problem : warning)(`${message.charAt(0).toUpperCase()}${message.slice(1)}.`);

/** @type {(store: Store, state: State) => Finding | null} */
export function storeFinding(store, state) {
  const worst = state.findings.find(({ kind, ids }) => kind.startsWith("store-") && ids.includes(store.id));
  return worst ? fromReport(worst) : null;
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
    ...state.findings.map(fromReport),
    ...members.filter((member) => !member.health).map(({ name }) => problem(`PD member ${name} is unreachable.`)),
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
