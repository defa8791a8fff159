"""The largest fleet of workers that survives a restart of the Raft leader under load, beside etcd."""
