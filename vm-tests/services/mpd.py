# machines: n1 n2
# engines: embedded
# wants: docker
# packages: mpd mpc
# MPD indexes a new song, rates it, and adds it to its queue, which it saves as a playlist.


def job(node, number):
    until_listening(node, 6600)
    song = f"song{number}.wav"
    make_song(node, f"/var/lib/mpd/music/{song}")
    node.succeed(
        "mpc update --wait",
        f"mpc add {song}",
        f"mpc sticker {song} set rating {number}",
        f"mpc save list{number}",
    )
    songs = up_to(number, "song{}.wav")
    t.assertEqual(node.succeed("mpc -f %file% playlist").split(), songs)
    t.assertEqual(sorted(node.succeed("mpc lsplaylists").split()), up_to(number, "list{}"))
    ratings = [node.succeed(f"mpc sticker {it} get rating").strip() for it in songs]
    t.assertEqual(ratings, up_to(number, "rating={}"))


prepare("systemctl enable --now mpd")
live("mpd", job)
