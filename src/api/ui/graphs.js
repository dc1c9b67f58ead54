// Draws the commits and their latency. The page takes a sample with each refresh, so the graphs begin when it opens.

const GRAPH_SPAN_MS = 120e3;
// Samples that are further apart say nothing about the time between them.
const SAMPLE_GAP_MAX_MS = 30e3;

// { atMs, commits, latency }, where a value is null if it is unknown.
let samples = [];
let lastHistogram = null;

// This node's histogram of commits, or null.
async function askHistogram() {
  const options = { headers: authorization(), cache: "no-store", signal: AbortSignal.timeout(READ_TIMEOUT_MS) };
  const text = await fetch("metrics", options).then((response) => response.text()).catch(() => "");
  const [seconds, count] = ["sum", "count"].map((name) => text.match(new RegExp(`^litefs_py_commit_seconds_${name} (\\S+)`, "m"))?.[1]);
  return seconds && count ? { seconds: Number(seconds), count: Number(count) } : null;
}

// `commits` is the rate of the whole cluster. The histogram begins at zero when its node restarts.
function takeSample(commits, histogram) {
  const atMs = Date.now();
  const isAdjacent = atMs - samples.at(-1)?.atMs < SAMPLE_GAP_MAX_MS;
  const [count, seconds] = ["count", "seconds"].map((key) => histogram?.[key] - lastHistogram?.[key]);
  const latency = isAdjacent && count > 0 && seconds >= 0 ? (seconds * 1e3) / count : null;
  samples = samples.filter((sample) => atMs - sample.atMs <= GRAPH_SPAN_MS);
  samples.push({ atMs, commits: isAdjacent && view.status.quorum.ok ? commits : null, latency });
  lastHistogram = histogram;
}

const figure = (value) => value.toLocaleString("en", { maximumFractionDigits: value < 10 ? 1 : 0 });

// The drawing is 100 by 100. Each sample is a bar over the time since the one before it.
function showGraph(key, unit, whenUnknown) {
  const [place, newest] = [byId(key), samples.at(-1)];
  const known = samples.filter((sample) => sample[key] !== null);
  const peak = Math.max(0, ...known.map((sample) => sample[key]));
  const x = ({ atMs }) => (100 - (100 * (newest.atMs - atMs)) / GRAPH_SPAN_MS).toFixed(2);
  const y = (sample) => (99 - (94 * sample[key]) / (peak || 1)).toFixed(2);
  const bars = samples.slice(1).map((sample, at) => (sample[key] === null ? "" : `M${x(samples[at])} 100V${y(sample)}H${x(sample)}V100Z`));
  place.querySelector("path").setAttribute("d", bars.join(""));
  setText(part(place, "now"), newest[key] === null ? whenUnknown : `${figure(newest[key])}${unit}`, newest[key] === null ? "quiet" : "");
  setText(part(place, "peak"), known.length ? `peak ${figure(peak)}${unit}` : "");
}

function showGraphs() {
  const { name } = view.status;
  setText(part(byId("latency"), "node"), name);
  showGraph("commits", "/s", "unknown");
  showGraph("latency", " ms", lastHistogram && samples.length > 1 ? `no commits on ${name}` : "unknown");
}
