"""A mock OAuth provider that rotates refresh tokens."""

import asyncio


class Provider:
    """Accepts each token once. A token is spent as soon as it arrives, before the reply."""

    def __init__(self) -> None:
        self.received: list[str] = []
        self.was_called = asyncio.Event()
        self.may_reply = asyncio.Event()
        self._valid_token = "first"

    async def rotate(self, token: str) -> str:
        self.received.append(token)
        if token != self._valid_token:
            raise PermissionError(f"the token {token!r} is spent")
        new_token = f"after {token}"
        self._valid_token = new_token
        self.was_called.set()
        await self.may_reply.wait()
        return new_token
