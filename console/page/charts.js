// SPDX-License-Identifier: Apache-2.0
//
// Draws the traffic and latency charts with Chart.js, if that is installed.

import { notice, sourceNotice, update } from "./dom.js";
import { GAP_MS, WINDOW_MS, current, points, rounded } from "./traffic.js";

const MINUTE_MS = 60 * 1000;

// Each series is [label, member of a point, CSS variables for its line and its fill].
const CHARTS = {
  "traffic-chart": [
    ["Succeeded", "successes", "--accent", "--accent-tint"],
    ["Failed or denied", "failures", "--red"],
  ],
  "latency-chart": [
    ["Median", "median", "--accent"],
    ["99th percentile", "p99", "--muted"],
  ],
};

const colorOf = (name) => getComputedStyle(document.body).getPropertyValue(name).trim();

// The x axis has the seconds before now.
function timeLabel(seconds) {
  if (seconds === 0) return "now";
  return seconds % 60 === 0 ? `−${-seconds / 60} min` : `−${Math.round(-seconds)} s`;
}

function createChart(canvas, series) {
  const datasets = series.map(([label, , color, fill], i) => ({
    label,
    data: [],
    order: -i, // draws the failures on top
    borderColor: colorOf(color),
    backgroundColor: colorOf(fill ?? color),
    fill: Boolean(fill),
    borderWidth: 2,
    pointRadius: 1,
    spanGaps: false,
  }));

  Chart.defaults.color = colorOf("--muted");
  Chart.defaults.borderColor = colorOf("--faint");
  Chart.defaults.font.family = getComputedStyle(document.body).fontFamily;
  return new Chart(canvas, {
    type: "line",
    data: { datasets },
    options: {
      animation: false,
      maintainAspectRatio: false,
      interaction: { mode: "index", intersect: false },
      scales: {
        x: { type: "linear", max: 0, grid: { display: false }, ticks: { callback: timeLabel } },
        y: { min: 0, suggestedMax: 1, ticks: { maxTicksLimit: 5 } },
      },
      plugins: {
        legend: { align: "end", reverse: true, labels: { boxWidth: 12, boxHeight: 1 } },
        tooltip: { callbacks: { title: ([item]) => timeLabel(item.parsed.x) } },
      },
    },
  });
}

/** The line is interrupted where there were no readings. */
function dataOf(member, now) {
  return points.flatMap((point, i) => {
    const value = { x: (point.time - now) / 1000, y: point.all[member] };

    return i > 0 && point.time - points[i - 1].time > GAP_MS ? [{ ...value, y: null }, value]
      : [value];
  });
}

function drawChart(canvas, series) {
  const chart = Chart.getChart(canvas) ?? createChart(canvas, series);
  const now = Date.now();
  const minutes = Math.ceil(Math.min(now - (points[0]?.time ?? now - 1), WINDOW_MS) / MINUTE_MS);
  const describe = ([label, member]) => `${label}: ${rounded(current()?.all[member] ?? 0)}`;

  chart.options.scales.x.min = -60 * minutes;
  chart.options.scales.x.ticks.stepSize = minutes > 1 ? 60 : 15;
  series.forEach(([, member], i) => (chart.data.datasets[i].data = dataOf(member, now)));
  chart.update();
  canvas.setAttribute("aria-label", current() ? series.map(describe).join(", ") : "No data");
}

// A canvas does not follow the theme by itself.
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => {
  for (const [id, series] of window.Chart ? Object.entries(CHARTS) : []) {
    Chart.getChart(id)?.destroy();
    drawChart(document.getElementById(id), series);
  }
});

export function drawCharts(metrics) {
  const hasData = metrics.data?.servers.length > 0 || metrics.state === "pending";

  document.getElementById("charts").hidden = !window.Chart;
  update("chart-notice",
    !hasData && sourceNotice(metrics, "the metrics"),
    !window.Chart && notice("neutral", "There are no charts, because Chart.js is missing.",
      "Install the package `libjs-chart.js`, or name the file with `--chart-js`, and start the " +
      "console again. Each server's current traffic is shown above."));

  if (!window.Chart) return;
  for (const [id, series] of Object.entries(CHARTS)) drawChart(document.getElementById(id), series);
}
