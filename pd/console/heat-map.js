// The heat map: time runs to the right, and keys from top to bottom. uPlot draws the axes and tracks the pointer.

import { axis, plotIn, timeAxis, timeRange } from "./charts.js";
import { byId, color } from "./dom.js";
import { clock, compact, counted, regionBound } from "./format.js";

const LABELS_MAX = 10;
/** On a phone, longer labels would leave no space for the time axis. */
const labelLength = () => (byId("heat-map").clientWidth < 500 ? 10 : 22);
/** The width of the oldest column. Each other one starts at the time of its predecessor. */
const FIRST_COLUMN_S = 10;

/** @type {HeatMap} */
let map = { rows: [], columns: [] };
let highest = 0;

/** @type {(column: number) => number} */
const startOf = (column) => map.columns[column - 1]?.time_s ?? map.columns[column].time_s - FIRST_COLUMN_S;

/** @type {(row: number) => string} */
const boundOf = (row) => (row >= map.rows.length ? "(end)" : regionBound(map.rows[row].start_key) || "(start)");

/**
 * Shortens a bound in the middle, because neighbouring bounds mostly differ at their ends.
 * @type {(row: number) => string}
 */
function labelOf(row) {
  const [text, length] = [boundOf(row), labelLength()];
  const head = Math.floor(length / 3);
  return text.length > length ? `${text.slice(0, head)}…${text.slice(head + 1 - length)}` : text;
}

/** @type {(plot: uPlot) => void} */
function drawCells(plot) {
  const x = (/** @type {number} */ seconds) => Math.round(plot.valToPos(seconds, "x", true));
  const y = (/** @type {number} */ row) => Math.round(plot.valToPos(row, "y", true));
  plot.ctx.save();
  plot.ctx.fillStyle = color("heat");
  map.columns.forEach(({ time_s, loads }, column) => {
    const left = x(startOf(column));
    loads.forEach((load, row) => {
      // The square root keeps warm ranges visible beside a hot one.
      plot.ctx.globalAlpha = 0.03 + 0.97 * Math.sqrt(load / Math.max(highest, 1));
      plot.ctx.fillRect(left, y(row), x(time_s) - left, y(row + 1) - y(row));
    });
  });
  plot.ctx.restore();
}

/** @type {(plot: uPlot) => string} */
function describePointer(plot) {
  const { left = -1, top = -1 } = plot.cursor;
  const column = map.columns.find(({ time_s }) => time_s >= plot.posToVal(left, "x"));
  const row = Math.floor(plot.posToVal(top, "y"));
  if (left < 0 || !column || !map.rows[row]) {
    return `The strongest colour is a load of ${compact(Math.max(highest, 1))}. Point at a cell for its range.`;
  }
  const range = `${boundOf(row)} to ${boundOf(row + 1)} (${counted(map.rows[row].regions, "region")})`;
  return `${clock(1000 * column.time_s)} · load ${compact(column.loads[row])} · ${range}`;
}

/**
 * Creates the heat map, and returns the function that updates it.
 * @returns {(map: HeatMap) => void}
 */
export function createHeatMap() {
  const showDetail = (/** @type {uPlot} */ plot) => byId("heat-map-detail").replaceChildren(describePointer(plot));
  const labelledRows = () => [...map.rows.keys()].filter((row) => row % Math.ceil(map.rows.length / LABELS_MAX) === 0);
  const plot = plotIn("heat-map", {
    height: 230,
    legend: { show: false },
    cursor: { drag: { x: false }, points: { show: false } },
    scales: { x: { range: timeRange }, y: { dir: -1, range: () => [0, Math.max(1, map.rows.length)] } },
    axes: [
      { ...timeAxis(), grid: { show: false } },
      axis({
        size: () => 26 + 7 * labelLength(),
        grid: { show: false },
        splits: labelledRows,
        values: (_, rows) => rows.map(labelOf),
      }),
    ],
    series: [{}, { paths: () => null, points: { show: false } }],
    hooks: { draw: [drawCells, showDetail], setCursor: [showDetail] },
  });
  return (next) => {
    map = next;
    highest = Math.max(0, ...map.columns.map(({ loads }) => Math.max(0, ...loads)));
    const times = map.columns.length ? [startOf(0), ...map.columns.map(({ time_s }) => time_s)] : [];
    plot.setData([times, times.map(() => 0)]);
  };
}
