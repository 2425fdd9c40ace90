"""A state and its lock, in two keys.

Every access is a transaction, even a read. A transaction sees all acknowledged writes, whichever node has taken them,
while the cache can return an old value after a fault. A plan that starts from an old state creates resources twice.
"""

from contextlib import suppress
from hashlib import sha256

import msgspec

from kvcore.plugin import (
    ABSENT,
    Check,
    Condition,
    ConditionFailedError,
    Entry,
    Get,
    Grant,
    Service,
    Write,
    json_decoder,
)


class LockError(Exception):
    """The caller does not hold the lock. `holder` is the lock document of its holder, or None if there is no lock."""

    def __init__(self, holder: bytes | None) -> None:
        super().__init__("the caller does not hold the lock")
        self.holder = holder


class LockDetails(msgspec.Struct, frozen=True, rename={"id": "ID", "operation": "Operation"}):
    """The members of a lock document that the plugin uses. The others say who holds the lock, and since when.

    Attributes:
        id: A random ID for each run.
        operation: What the run does, such as "OperationTypePlan". `force-unlock` sends an empty string.
    """

    id: str
    operation: str | None = None


def read_lock_details(document: bytes | None) -> LockDetails | None:
    """Return the details in a lock document, or None for any other document. A state has no member `ID`."""
    try:
        return json_decoder(LockDetails).decode(document or b"")
    except ValueError, RecursionError:
        return None


class State:
    """The keys `<folder>/state` and `<folder>/lock`, as one caller uses them.

    Both keys have a suffix, so the state of one name can never be the lock of another name. All methods can raise the
    errors of `Service.transact`.
    """

    def __init__(self, service: Service, grant: Grant, folder: str) -> None:
        self._service = service
        self._grant = grant
        self._state_key = f"{folder}/state"
        self._lock_key = f"{folder}/lock"

    def check_access(self, *, may_change: bool) -> None:
        """Raise `ForbiddenError` unless the caller may read both keys and, with `may_change`, write them."""
        for key in (self._state_key, self._lock_key):
            self._grant.check("read", key)
            if may_change:
                self._grant.check("write", key)

    async def read(self) -> bytes | None:
        """Return the state, or None if there is none."""
        entry = await self._get(self._state_key)
        return None if entry is None else entry.value

    async def write(self, value: bytes | None, lock_id: str | None) -> None:
        """Replace the state, or delete it if `value` is None.

        Raises:
            LockError: `lock_id` is not the ID of the current lock. That includes an ID whose lock was forced open,
                because another run may have changed the state since.
        """
        while True:
            lock = await self._get(self._lock_key)
            if lock is None and lock_id is not None:
                raise LockError(holder=None)
            if lock is not None:
                _check_holder(lock, lock_id)

            # The lock can change hands after the read above. So the transaction checks that it has not.
            lock_check = Check(self._lock_key, ABSENT if lock is None else Condition(lock.version))
            is_written = await self._commit(lock_check, Write(self._state_key, value))
            if is_written:
                return

    async def lock(self, document: bytes, lock_id: str) -> bool:
        """Take the lock. Return False if the run with `lock_id` holds it already.

        Raises:
            LockError: another run holds the lock.
        """
        while (lock := await self._get(self._lock_key)) is None:
            is_taken = await self._commit(Write(self._lock_key, document, condition=ABSENT))
            if is_taken:
                return True

        _check_holder(lock, lock_id)
        return False

    async def release(self, document: bytes, lock_id: str) -> bool:
        """Remove the lock that a run has taken with this document. Return False if the run had no lock.

        The retry of a release also finds no lock. It returns True all the same, because of the idempotency key.

        Raises:
            LockError: the lock has another ID.
        """
        idempotency_key = sha256(self._lock_key.encode() + b"\0" + document).hexdigest().encode()
        has_document = Check(self._lock_key, value=document)
        delete_lock = Write(self._lock_key, value=None)
        was_released = await self._commit(has_document, delete_lock, idempotency_key=idempotency_key)

        # The lock is still there if a script has sent other details, or has used the same ID for an earlier lock.
        try:
            return await self.unlock(lock_id) or was_released
        except LockError:
            if was_released:  # the next run has taken the lock already
                return True
            raise

    async def unlock(self, lock_id: str | None) -> bool:
        """Remove the lock with this ID, or any lock if `lock_id` is None. Return False if there was no lock.

        Raises:
            LockError: the lock has another ID.
        """
        lock = await self._get(self._lock_key)
        if lock is None:
            return False
        if lock_id is not None:
            _check_holder(lock, lock_id)

        # If the condition fails, this lock is already gone, and the lock of the next run must stay.
        await self._commit(Write(self._lock_key, condition=Condition(lock.version)))
        return True

    async def _get(self, key: str) -> Entry | None:
        (entry,) = await self._service.transact([Get(key)], caller=self._grant.name)
        return entry

    async def _commit(self, *operations: Check | Write, idempotency_key: bytes = b"") -> bool:
        """Run a transaction. Return False if one of its conditions does not hold."""
        with suppress(ConditionFailedError):
            await self._service.transact(operations, idempotency_key=idempotency_key, caller=self._grant.name)
            return True
        return False


def _check_holder(lock: Entry, lock_id: str | None) -> None:
    holder = read_lock_details(lock.value)
    if holder is None or holder.id != lock_id:
        raise LockError(lock.value)
