"""Importers for crontabs and Kubernetes CronJobs, and the migration report. Only the CLI imports them."""
