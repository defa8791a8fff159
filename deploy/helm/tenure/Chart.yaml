apiVersion: v2
name: tenure
description: Scheduled jobs, leases and budgets for replicated agents. Voters, certificates, and agents with their sidecars.
type: application
keywords: [leader-election, leases, scheduler, cron, agents, raft, sidecar]
annotations:
  artifacthub.io/license: Apache-2.0
version: 0.11.0
appVersion: 0.11.0
# Native sidecar containers are on by default from 1.29.
kubeVersion: ">=1.29.0-0"
