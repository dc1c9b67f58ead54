// Shows an application's releases, as `litefs-py app history` does. It asks only while they are open, and have changed.

const hasTakenEffect = (outcome) => outcome !== "taken_back" && outcome !== "under_way";

function releaseLine(name, { number, kind, began_ms, node, outcome, software, data_from_ms, failure }, isPresent) {
  const when = kind === "found" ? "found running" : `${utc(began_ms)}, ${kind} from ${node}`;
  const details = [software && isolated(software), data_from_ms && `with the data of ${utc(data_from_ms)}`, failure];
  if (!isPresent && hasTakenEffect(outcome)) details.push(`to go back: litefs-py app rollback ${name} ${number}`);
  const text = [`${number}: ${when}: ${outcome.replace("_", " ")}${isPresent ? " (present)" : ""}`, ...details.filter(Boolean)].join("; ");
  return [text, { failed: "bad", taken_back: "warn", under_way: "warn" }[outcome] ?? ""];
}

async function readReleases(name, place) {
  const note = part(place, "release-note");
  try {
    const { releases } = await ask(`applications/${name}/history`);
    const present = releases.findLast(({ outcome }) => hasTakenEffect(outcome));
    const lines = releases.map((release) => releaseLine(name, release, release === present)).reverse();
    resize(part(place, "release-list"), lines.length, () => element("li")).forEach((item, at) => setText(item, ...lines[at]));
    setText(note, lines.length > 1 ? "Root runs these commands on a node. Each brings back the code and the data of its release." : "", "quiet");
    part(place, "release-log-in").hidden = true;
  } catch (error) {
    setText(note, wantsToken(error) ? "The releases need the token." : error.message, "warn");
    part(place, "release-log-in").hidden = !wantsToken(error);
    delete place.dataset.shown;
  }
}

function showReleases({ name, release }, place) {
  place.hidden = !release;
  if (!release) return;
  const newest = `${release.number}, ${release.outcome.replace("_", " ")}`;
  setText(part(place, "newest-release"), newest);
  if (!place.open || place.dataset.shown === newest) return;
  place.dataset.shown = newest;
  readReleases(name, place);
}

function attachReleases(name, place) {
  const show = () => showReleases(applicationNamed(name), place);
  place.addEventListener("toggle", show);
  part(place, "release-log-in").addEventListener("click", async () => {
    if (await logIn()) place.querySelector("summary").focus();
    show();
  });
}
