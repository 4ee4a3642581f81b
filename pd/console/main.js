// Polls PD and updates the page.

import { createCharts } from "./charts.js";
import { byId, element } from "./dom.js";
import { duration } from "./format.js";
import { showHealth, showUnreachable } from "./health.js";
import { createHeatMap } from "./heat-map.js";
import { showNodes } from "./nodes.js";
import { showSlowRequests } from "./slow-requests.js";
import { showNoUsage, showUsage } from "./usage.js";

const POLL_MS = 2000;
const TIMEOUT_MS = 5000;

const showCharts = createCharts();
const showHeatMap = createHeatMap();

/**
 * @template T
 * @param {string} path
 * @returns {Promise<T>}
 */
async function get(path) {
  const response = await fetch(path, { cache: "no-store", signal: AbortSignal.timeout(TIMEOUT_MS) });
  if (!response.ok) throw new Error(`PD responded with status ${response.status}, ${await response.text()}`);
  return response.json();
}

/** @type {(operators: State["operators"]) => void} */
function showOperators({ count, first }) {
  const lines = first.map((text) => element("div", "", element("code", "", text)));
  if (count > first.length) lines.push(element("p", "muted", `${count - first.length} more`));
  byId("operators").replaceChildren(...(count ? lines : [element("p", "muted", "None.")]));
}

/**
 * This is not a part of the health section, whose every change a screen reader announces.
 * @type {(mirror: State["mirror"]) => void}
 */
function showMirror(mirror) {
  byId("mirror").hidden = !mirror;
  if (!mirror) return;
  const noLag = mirror.is_peer_in_trial ? "that cluster is in a trial" : "no complete copy yet";
  const lag = mirror.lag_seconds === null ? noLag : `lag ${duration(mirror.lag_seconds * 1e6)}`;
  byId("mirror-state").textContent = `Role: ${mirror.role} · paired with ${mirror.peer} · ${lag}`;
}

/** @returns {Promise<void>} */
async function refresh() {
  /** @type {[State, HeatMap, Member[]]} */
  const [state, heatMap, members] = await Promise.all([
    get("/console/data/state"),
    get("/console/data/heat-map"),
    get("/pd/api/v1/health"),
  ]);
  byId("about").textContent = `cluster ${state.cluster_id} · PD leader ${state.leader} · version ${state.version}`;
  showHealth(state, members);
  showMirror(state.mirror);
  showNodes(state);
  showCharts(state.points);
  showHeatMap(heatMap);
  showOperators(state.operators);
  showSlowRequests(state.slow_requests);
}

/** @returns {Promise<void>} */
async function poll() {
  if (!byId("paused").matches(":checked")) {
    try {
      await refresh();
      document.body.classList.remove("stale");
    } catch (error) {
      showUnreachable(error instanceof Error ? error.message : String(error));
      document.body.classList.add("stale");
    }
  }
  setTimeout(poll, POLL_MS);
}

/**
 * PD asks all nodes for this part, so a slow node must not delay the others. The nodes count only while it is polled.
 * @returns {Promise<void>}
 */
async function pollUsage() {
  if (!byId("paused").matches(":checked") && !document.hidden) {
    try {
      showUsage(await get("/console/data/usage"));
    } catch (error) {
      showNoUsage(error instanceof Error ? error.message : String(error));
    }
  }
  setTimeout(pollUsage, POLL_MS);
}

poll();
pollUsage();
