# machines: n1 n2
# engines: embedded
# wants: docker
# packages: minidlna
# MiniDLNA notices each new song, lists it for a player, and streams it.
BROWSE = (
    "curl -sf http://127.0.0.1:8200/ctl/ContentDir -H 'SOAPAction: \"urn:schemas-upnp-org:service:ContentDirectory:1#Browse\"' "
    "-d '<s:Envelope><s:Body><u:Browse><ObjectID>64</ObjectID><BrowseFlag>BrowseDirectChildren</BrowseFlag><Filter>*</Filter>"
    "</u:Browse></s:Body></s:Envelope>'"
)


def job(node, number):
    # It watches its directory only after its first scan.
    node.wait_until_succeeds("grep -s ^inotify /proc/$(pidof -s minidlnad)/fdinfo/*", timeout=120)
    make_song(node, f"/var/lib/minidlna/song{number}.wav")
    # After a start it finds the earlier songs in the background, in any order.
    for song in up_to(number, "song{}"):
        node.wait_until_succeeds(f"{BROWSE} | grep {song}", timeout=60)
    listed = node.succeed(BROWSE)
    t.assertEqual(sorted(re.findall(r"song\d", listed)), up_to(number, "song{}"))
    for item in re.findall(r"/MediaItems/\d+\.wav", listed):
        node.succeed(f"curl -sf http://127.0.0.1:8200{item} | cmp - /var/lib/minidlna/song1.wav")


prepare()
live("minidlna", job)
