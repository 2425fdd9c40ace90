"""A FastAPI application with sessions, a rate limit and feature flags in kvcore. See docs/use/fastapi.md."""

import math
import secrets
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from hashlib import sha256
from typing import Annotated

from fastapi import Body, Cookie, Depends, FastAPI, HTTPException, Request, Response
from fastapi.responses import JSONResponse
from pydantic import BaseModel

from kvcore.client import AsyncClient
from kvcore.errors import UnavailableError

SESSION_TTL_S = 24 * 3600
LOGINS_PER_MINUTE = 5


class Session(BaseModel):
    """What the shop knows about a visitor who has logged in."""

    user: str


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[dict[str, AsyncClient]]:
    """Open one client for all requests. Only flags use its near cache, because a logout must take effect at once."""
    async with AsyncClient(cache_prefixes=["shop/flags/"]) as client:  # reads KVCORE_URL and KVCORE_TOKEN
        yield {"kvcore": client}


app = FastAPI(lifespan=lifespan)


async def get_client(request: Request) -> AsyncClient:
    """Return the client that the lifespan has opened."""
    client: AsyncClient = request.state.kvcore
    return client


Kvcore = Annotated[AsyncClient, Depends(get_client)]
SessionId = Annotated[str, Cookie(alias="session")]


@app.exception_handler(UnavailableError)
async def report_outage(request: Request, error: UnavailableError) -> Response:
    """Respond with 503. Treating an outage as a missing session would log the user out."""
    return JSONResponse({"detail": "Try again in a moment."}, status_code=503)


def build_session_key(session_id: str) -> str:
    """Return the key of a session. It has a digest of the id, so a listing of the keys reveals no cookie."""
    return f"shop/sessions/{sha256(session_id.encode()).hexdigest()}"


async def get_user(kvcore: Kvcore, session_id: SessionId = "") -> str:
    """Return the name of the user who is logged in, or respond with 401."""
    session = await kvcore.get_json(build_session_key(session_id), type=Session)
    if session is None:
        raise HTTPException(401, "Log in first.")
    return session.user


async def limit_logins(request: Request, kvcore: Kvcore) -> None:
    """Respond with 429 if this address has tried to log in too often. All processes share the count."""
    address = request.client.host if request.client else "unknown"
    count = await kvcore.increment(f"shop/logins/{address}", ttl_s=60)  # only the first increment sets the TTL
    if count.json() > LOGINS_PER_MINUTE:
        wait_s = math.ceil(count.expires_at.timestamp() - time.time()) if count.expires_at else 60
        raise HTTPException(429, "Too many attempts.", headers={"Retry-After": str(max(1, wait_s))})


@app.post("/login", status_code=204, dependencies=[Depends(limit_logins)])
async def log_in(user: Annotated[str, Body(embed=True, max_length=100)], response: Response, kvcore: Kvcore) -> None:
    """Start a session. A real application checks a password first."""
    session_id = secrets.token_urlsafe()
    await kvcore.put(build_session_key(session_id), Session(user=user), ttl_s=SESSION_TTL_S)
    response.set_cookie("session", session_id, max_age=SESSION_TTL_S, httponly=True, secure=True)


@app.post("/logout", status_code=204)
async def log_out(response: Response, kvcore: Kvcore, session_id: SessionId = "") -> None:
    """End the session. If the delete were only queued, a fault of the cache could bring the session back briefly."""
    await kvcore.delete(build_session_key(session_id), ack="stored")
    response.delete_cookie("session")


@app.get("/offer")
async def get_offer(user: Annotated[str, Depends(get_user)], kvcore: Kvcore) -> dict[str, str | int]:
    """Return the user's price, which the flag `sale` lowers."""
    is_sale = await kvcore.get_json("shop/flags/sale", type=bool, default=False)  # usually from the near cache
    return {"user": user, "price": 80 if is_sale else 100}


@app.post("/basket/{item}")
async def add_to_basket(item: str, user: Annotated[str, Depends(get_user)], kvcore: Kvcore) -> list[str]:
    """Add an item, and return the basket. If two browser tabs do this at once, both items arrive."""
    return await kvcore.update(f"shop/baskets/{user}", lambda items: [*items, item], type=list[str], default=[])
