"""Forwards connections to a node and authenticates them, because Redis's own tests send no password.

usage: proxy.py LISTEN-PORT NODE-PORT TOKEN-FILE
"""

import asyncio
import sys


async def pump(reader, writer):
    try:
        while data := await reader.read(1 << 16):
            writer.write(data)
            await writer.drain()
    except ConnectionError:
        pass
    try:
        writer.write_eof()
    except OSError:
        pass


async def main(listen, node, token):
    tasks = set()  # asyncio garbage-collects unreferenced tasks

    async def serve(reader, writer):
        tasks.add(asyncio.current_task())
        node_reader, node_writer = await asyncio.open_connection("127.0.0.1", node)
        node_writer.write(f"AUTH {token}\r\n".encode())
        if await node_reader.readline() != b"+OK\r\n":
            sys.exit("the token was rejected")
        upstream = asyncio.create_task(pump(reader, node_writer))
        # The node may reject a client that is still sending. Forward its final error before closing.
        await pump(node_reader, writer)
        upstream.cancel()
        node_writer.close()
        writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", listen)
    async with server:
        await server.serve_forever()


if __name__ == "__main__":
    with open(sys.argv[3], encoding="ascii") as file:
        asyncio.run(main(int(sys.argv[1]), int(sys.argv[2]), file.read().strip()))
