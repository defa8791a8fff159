"""Reads on a follower whose leader does not respond to them."""

from sidecar.consensus.messages import ReadReply
from tests.consensus.harness import Cluster


def cluster_that_loses_replies():
    cluster = Cluster()
    cluster.drop = lambda source, target, envelope: isinstance(envelope.body, ReadReply)
    return cluster


def test_a_read_fails_after_an_election_timeout_if_the_response_is_lost():
    cluster = cluster_that_loses_replies()
    results = []
    cluster.followers()[0].node.read_barrier(results.append)
    cluster.run(1_500)
    assert results == []
    cluster.run(200)
    assert results == [False]


def test_reads_that_are_sent_to_a_new_leader_keep_the_earliest_deadline():
    cluster = cluster_that_loses_replies()
    results = []
    follower, successor = cluster.followers()
    follower.node.read_barrier(results.append)
    cluster.run(1_000)
    follower.node.read_barrier(lambda _: None)
    cluster.run(5)
    cluster.leader().node.transfer_leadership(successor.name, lambda _: None)
    cluster.run(700)
    assert successor.raft.leads() and results == [False]
