// Shows the cluster's history of incidents: all of it, and each application's part on its card.

const INCIDENTS_PER_PAGE = 10;

let incidentsShown = INCIDENTS_PER_PAGE;

const isMomentary = ({ since_ms, until_ms }) => since_ms === until_ms;

function toneOf({ kind, level }) {
  if (level === "failing" || (kind === "application_lost" && level !== "safe")) return "bad";
  return level !== "safe" || kind === "failover" ? "warn" : "quiet";
}

const lastedOf = (incident) =>
  incident.until_ms === null ? ["not over", toneOf(incident)] : isMomentary(incident) ? null : duration(incident.until_ms - incident.since_ms);

function showHistory() {
  const rows = view.incidents.slice(-incidentsShown).reverse().map((incident) => [
    utc(incident.since_ms), lastedOf(incident), [incident.text, incident.level === "safe" ? "" : toneOf(incident)],
    incident.until_ms === null || isMomentary(incident) ? incident.next_step : null, incident.seen_by,
  ]);
  showTable("history", ["Since", "Lasted", "What", "What to do", "Seen by"], rows, "Nothing has happened yet.");
  byId("history-more").hidden = rows.length === view.incidents.length;
}

const TIMELINE_KINDS = ["application_started", "application_moved", "application_stopped", "application_lost", "failover", "release"];

function showTimeline({ name, options }, place) {
  const isOwn = ({ kind, subject }) => (kind === "restore" ? isWithin(subject, options.directory) : subject === name && TIMELINE_KINDS.includes(kind));
  const incidents = view.incidents.filter(isOwn).reverse();
  const textOf = ({ kind, text }) => (kind === "restore" ? text : text.slice(name.length + 1));
  setText(part(place, "newest"), incidents.length ? textOf(incidents[0]) : "no recent change");
  const makeItem = () => element("li", {}, element("span"), " ", element("small"));
  resize(part(place, "entries"), incidents.length, makeItem).forEach((item, at) => {
    item.className = toneOf(incidents[at]);
    setText(item.firstChild, textOf(incidents[at]));
    setText(item.lastChild, utc(incidents[at].since_ms));
  });
}

byId("history-more").addEventListener("click", () => {
  incidentsShown *= 4;
  showHistory();
});
