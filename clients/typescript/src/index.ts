export { Client } from "./client.js";
export {
  ConditionFailedError,
  CursorExpiredError,
  KvcoreError,
  LockLostError,
  LockTimeoutError,
  RequestError,
  UnavailableError,
  ValueGoneError,
} from "./errors.js";
export type { FailedCondition, Outcome } from "./errors.js";
export type * from "./types.js";
export { Value } from "./value.js";
