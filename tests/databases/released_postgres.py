"""Runs with a released client: ``URL TOKEN KEY`` commits an effect with a message, ``URL TOKEN`` delivers messages."""

import asyncio
import json
import sys

import psycopg
import tenure
from tenure import postgres, testing


async def main(url, token, key=None):
    with testing.cluster(), psycopg.connect(url, autocommit=True) as connection:
        async with tenure.connect() as client, client.lease("report") as lease:
            lease.token = int(token)
            if key is None:
                keys = []
                await postgres.deliver(connection, lease, lambda message: keys.append(message.key))
                return keys

            def write():
                connection.execute("select tenure.send('mail', '1', 'a')")
                return "released"

            try:
                return await postgres.once(connection, lease, write, key=key)
            except tenure.StaleToken:
                return "stale"


if __name__ == "__main__":
    print(json.dumps(asyncio.run(main(*sys.argv[1:]))))
