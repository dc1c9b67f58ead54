// Follows `/events`, and tells from them where each application has run.

const TIMELINE_ENTRIES_MAX = 50;
// A node sends something every 2 s.
const STREAM_SILENCE_MAX_MS = 10e3;
// A node refuses to begin further back than its backlog reaches. These numbers of log entries are tried in turn.
const BACKLOG_REACHES = [Infinity, 95e3, 10e3, 1e3, 100, 0];

// By application: { entries, and what its last events said }.
const timelines = new Map();
const stream = {
  // The id after which it resumes, or null before the first event.
  cursor: null,
  reach: 0,
  // Events up to this id are from before the connection, which began at this time.
  liveAfter: 0,
  connectedMs: 0,
  term: null,
  isCurrent: false,
  hasGap: false,
};

// [text, class] or null. An instance that is moved or stopped passes through `stopping`, and one that fails does not.
function describeChange(before, { state, node, epoch }) {
  if (state === "failed") return before.state === state ? null : ["failed on every machine", "bad"];
  if (state === "stopped") return before.state === state ? null : ["stopped by an operator", "quiet"];
  if (!node) return before.epoch && before.state !== "stopping" ? [`went down on ${before.node}`, "bad"] : null;
  if (state === "stopping") return null;
  if (epoch === before.epoch) return state === "running" && before.servedEpoch === epoch ? [`restarted on ${node}`, "warn"] : null;
  if (!before.node) return [`${state === "starting" ? "started" : "running"} on ${node}`, "good"];
  if (before.node === node) return [`started again on ${node}`, "warn"];
  return before.wasOrderly ? [`moved from ${before.node} to ${node}`, "good"] : [`failed over from ${before.node} to ${node}`, "warn"];
}

// Events have no time. An old one lies within its leader's term, and before the connection.
function timeOf(id) {
  if (id > stream.liveAfter) return utc(Date.now());
  const from = view.history.find(({ term }) => term === stream.term)?.since_ms;
  const next = stream.term === null ? null : view.history.find(({ term }) => term > stream.term);
  const until = utc(Math.min(next?.since_ms ?? Infinity, stream.connectedMs));
  if (!from) return `before ${until}`;
  const isSameDay = utc(from).slice(0, 10) === until.slice(0, 10);
  return `between ${utc(from).slice(0, -4)} and ${isSameDay ? until.slice(11) : until}`;
}

// `node` stays that of the last instance until there is a new one, and `wasOrderly` says how that instance ended.
function noteChange(event) {
  const { id, application, state, node, epoch } = event;
  if (!state) return timelines.delete(application);
  const before = timelines.get(application) ?? { entries: [] };
  const [text, tone] = describeChange(before, event) ?? [];
  const entry = text && element("li", { className: tone }, element("span", {}, text), " ", element("small", {}, timeOf(id)));
  timelines.set(application, {
    entries: entry ? [entry, ...before.entries].slice(0, TIMELINE_ENTRIES_MAX) : before.entries,
    state,
    epoch,
    servedEpoch: state === "running" ? epoch : before.servedEpoch,
    node: state === "stopped" ? null : node ?? before.node,
    wasOrderly: node ? state === "stopping" : before.wasOrderly,
  });
}

// Returns false if the stream has to begin again.
function noteEvent(event) {
  if (event.type === "leader") stream.term = event.term;
  if (event.type === "application") noteChange(event);
  if (event.type !== "state") return true;
  stream.hasGap = true;
  if (stream.cursor === null && stream.reach < BACKLOG_REACHES.length - 1) {
    stream.reach += 1;
    return false;
  }
  stream.term = event.term;
  for (const { application, state, node, epoch } of event.applications) {
    timelines.set(application, { entries: timelines.get(application)?.entries ?? [], state, node, epoch });
  }
  return true;
}

// `EventSource` cannot send the token. A hidden tab gives up its stream, because a browser has only six connections.
async function readEvents() {
  const { applied_index, committed_index } = await ask("cluster");
  [stream.liveAfter, stream.connectedMs] = [committed_index, Date.now()];
  const after = stream.cursor ?? Math.max(0, applied_index - BACKLOG_REACHES[stream.reach]);
  const end = new AbortController();
  let silence = setTimeout(() => end.abort(), STREAM_SILENCE_MAX_MS);
  try {
    const options = { headers: authorization(), cache: "no-store", signal: end.signal };
    const response = await fetch(`events?type=application&type=leader&after=${after}`, options);
    if (!response.ok) throw new Refusal(response.status, "There are no events.");
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    for (let rest = ""; !document.hidden; ) {
      const { value, done } = await reader.read();
      if (done) throw new Refusal(0, "The events have ended.");
      clearTimeout(silence);
      silence = setTimeout(() => end.abort(), STREAM_SILENCE_MAX_MS);
      const frames = (rest + value).split("\n\n");
      rest = frames.pop();
      for (const frame of frames) {
        const [data, id] = [/^data: ?(.*)/m, /^id: ?(\d+)/m].map((field) => frame.match(field)?.[1]);
        if (data && !noteEvent(JSON.parse(data))) return;
        if (id) stream.cursor = Number(id);
        stream.isCurrent ||= !frame.startsWith("retry");
      }
    }
  } finally {
    clearTimeout(silence);
    end.abort();
    stream.isCurrent = false;
  }
}

async function followEvents() {
  for (;;) {
    const isWanted = !document.hidden && !byId("cluster").hidden && view.status.applications.length;
    // The timelines say that they are not current.
    await (isWanted ? readEvents().catch(() => pause(1e3)) : pause(250));
  }
}

function showTimeline(name, place) {
  const entries = timelines.get(name)?.entries ?? [];
  const newest = stream.isCurrent ? entries[0]?.firstChild.textContent ?? "no recent change" : "waiting for the node's events";
  setText(part(place, "newest"), newest);
  arrange(part(place, "entries"), entries);
  part(place, "gap").hidden = !stream.hasGap && entries.length < TIMELINE_ENTRIES_MAX;
}
