"""Three nodes of a release whose mount is flat, as they are on disk."""

import json

import nodes


def record(places, directory):
    nodes.found(places, "--flat")
    nodes.join(places, "n2")
    nodes.join(places, "n3")
    for name, place in zip(nodes.CHANGED, places.values(), strict=True):
        first, more = nodes.DATABASES[name]
        nodes.sql(place, name, first + nodes.ROWS + more + nodes.MANY.format(100, name))
    nodes.add_last_rows(places)
    check_is_flat(places)
    told = {name: nodes.told(place) for name, place in places.items()}
    nodes.kill(places)
    nodes.pack(places, directory / "flat.tar.xz")
    (directory / "flat.json").write_text(json.dumps(told, indent=1) + "\n")


def check_is_flat(places):
    for place in places.values():
        assert "not permitted" in place.sh("! mkdir /litefs/directory").stderr
