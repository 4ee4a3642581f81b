// The charts of throughput and latency.

import { byId, color } from "./dom.js";
import { clock, compact, duration } from "./format.js";

/** @typedef {{ label: string, color: string, dashed?: boolean, pick: (point: Point) => number | null }} Line */

/** The least distance of two time labels, in pixels. Half of the last one may lie beyond the end of the axis. */
const TIME_LABEL_WIDTH = 80;

/** @type {(options: uPlot.Axis) => uPlot.Axis} */
export function axis(options) {
  const lines = { stroke: () => color("border"), width: 1 };
  return { stroke: () => color("muted"), grid: lines, ticks: lines, ...options };
}

/** @type {() => uPlot.Axis} */
export const timeAxis = () =>
  axis({ size: 30, space: TIME_LABEL_WIDTH, values: (_, ticks) => ticks.map((seconds) => clock(1000 * seconds)) });

/**
 * Returns the times of the data, extended to at least a minute.
 * @type {(plot: uPlot) => [number, number]}
 */
export function timeRange(plot) {
  const last = plot.data[0].at(-1) ?? Date.now() / 1000;
  return [Math.min(plot.data[0][0] ?? last, last - 60), last];
}

/**
 * Creates a plot that follows the width of its element.
 * @type {(id: string, options: Omit<uPlot.Options, "width">) => uPlot}
 */
export function plotIn(id, options) {
  const parent = byId(id);
  /** @type {uPlot.Padding} */
  const padding = [null, TIME_LABEL_WIDTH / 2, null, null];
  const plot = new uPlot({ width: parent.clientWidth, padding, ...options }, [[]], parent);
  new ResizeObserver(() => plot.setSize({ width: parent.clientWidth, height: options.height })).observe(parent);
  // uPlot caches its position, which changes under the pointer when a finding comes or goes.
  parent.addEventListener("mousemove", () => plot.syncRect(), { capture: true });
  return plot;
}

/** @type {(id: string, format: (value: number) => string, lines: Line[]) => (points: Point[]) => void} */
function lineChart(id, format, lines) {
  /** @type {(line: Line) => uPlot.Series} */
  const series = (line) => ({
    label: line.label,
    stroke: () => color(line.color),
    dash: line.dashed ? [4, 4] : [],
    width: 1.5,
    points: { show: false },
    // Without the pointer, the legend shows the newest value.
    value: (plot, value, index, at) => {
      const shown = at === null ? plot.data[index]?.at(-1) : value;
      return typeof shown === "number" ? format(shown) : "–";
    },
  });
  const plot = plotIn(id, {
    height: 170,
    legend: {
      markers: {
        dash: (_, index) => (lines[index - 1].dashed ? "dashed" : "solid"),
        fill: (_, index) => (lines[index - 1].dashed ? "none" : color(lines[index - 1].color)),
      },
    },
    cursor: { drag: { x: false }, sync: { key: "time" } },
    scales: { x: { range: timeRange }, y: { range: (_plot, _min, max) => [0, 1.1 * (max || 1)] } },
    axes: [timeAxis(), axis({ size: 62, values: (_, ticks) => ticks.map(format) })],
    series: [{ label: "time", value: (_, seconds) => (seconds ? clock(1000 * seconds) : "now") }, ...lines.map(series)],
  });
  return (points) => plot.setData([points.map((point) => point.time_s), ...lines.map(({ pick }) => points.map(pick))]);
}

/**
 * Creates both charts, and returns the function that updates them.
 * @returns {(points: Point[]) => void}
 */
export function createCharts() {
  const throughput = lineChart("throughput", compact, [
    { label: "reads", color: "reads", pick: (point) => point.reads.rate },
    { label: "writes", color: "writes", pick: (point) => point.writes.rate },
  ]);
  const latency = lineChart("latency", duration, [
    { label: "read p99", color: "reads", pick: (point) => point.reads.p99_us },
    { label: "p50", color: "reads", dashed: true, pick: (point) => point.reads.p50_us },
    { label: "write p99", color: "writes", pick: (point) => point.writes.p99_us },
    { label: "p50", color: "writes", dashed: true, pick: (point) => point.writes.p50_us },
  ]);
  return (points) => {
    throughput(points);
    latency(points);
  };
}
