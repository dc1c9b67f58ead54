"""With LiteFS as the engine, too, a person is told of problems."""

from harness.notifications import Inbox


def test_the_loss_of_the_primary_is_told(cluster):
    lost = cluster.leader()
    with Inbox(lost) as inbox, inbox.incident("member_lost", lost.name) as message:
        cluster.kill(lost)
        message()
        cluster.heal()
