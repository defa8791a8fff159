"""Notifications about jobs and budgets, and the outbox that holds them until they are delivered."""
