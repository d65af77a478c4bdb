export as namespace Sekali;

/** For an `@idempotent` view, give the type of its JSON as `End`. */
export function client<Result = unknown, End = Operation<Result>>(options?: Options<Result, End>): Client;

export interface Client {
  /**
   * POST `data` as JSON until the server accepts it, then follow the operation, if there is one.
   * While an action of this name is unfinished, the same request joins it and another one throws.
   * `headers`, such as If-Match, are stored with the action.
   */
  submit(name: string, url: string, data?: unknown, headers?: Headers): Action;
  /** Continue all unfinished actions. Call it when the page loads, and after a new login. */
  resume(): Action[];
  /** Send nothing more, as on logout. The actions stay stored. */
  stop(): void;
  /** Drop an action and its key. This does not cancel its operation. */
  forget(name: string): void;
}

export interface Options<Result = unknown, End = Operation<Result>> {
  /** Sent with each request and never stored: Authorization or X-CSRFToken. */
  headers?: Headers | (() => Headers);
  /** Separates the stored actions of users who share a browser. */
  namespace?: string;
  /** Default: localStorage. Without working storage, actions last as long as the page. */
  storage?: Storage | null;
  /** Seconds for `Prefer: wait`; 0 turns long polling off. Default: 5. */
  wait?: number;
  /** Further seconds after which a response counts as lost. Default: 15. */
  timeout?: number;
  /** Seconds for which a POST is repeated. Keep it below the key retention. Default: a day. */
  maxAge?: number;
  withCredentials?: boolean;
  transport?: Transport;
  /** The operation is accepted or has changed, and has not ended. */
  onUpdate?(operation: Operation<Result>, action: Action): void;
  /** A request will be repeated. `status` is 0 if there was no response. */
  onRetry?(status: number, action: Action): void;
  /**
   * Gets the operation that has ended, or an ordinary view's JSON, which is `{}` if there was none.
   * A dead operation stays stored, because an operator may replay it.
   */
  onEnd?(outcome: End, action: Action): void;
  /** The request was refused, or has type "expired". After 401, 403, "outcome_unknown" and "response_not_stored" it stays stored. */
  onError?(problem: Problem, action: Action): void;
}

/** One thing that the user wants done once. */
export interface Action {
  readonly name: string;
  /** The Idempotency-Key. */
  readonly key: string;
  readonly url: string;
  readonly body: string;
  readonly created: number;
  /** The status URL, once it is known. */
  readonly location?: string;
}

export interface Operation<Result = unknown> {
  id: string;
  task_id?: string;
  kind: string;
  state: "pending" | "running" | "done" | "failed" | "dead" | "cancelled";
  result: Result | null;
  error: Problem | null;
  waiting: { type: string; name: string; until?: string | null; detail?: unknown } | null;
  progress: { done: number; total: number | null; message: string } | null;
  cancel_requested: boolean;
  attempts: number;
  created_at: string;
  started_at: string | null;
  finished_at: string | null;
  version: number;
}

export interface Problem {
  status?: number;
  type?: string;
  title?: string;
  detail?: string;
  code?: string;
  /** False if sending the request again could repeat its effects. */
  resend?: boolean;
  [field: string]: unknown;
}

export type Headers = Record<string, string>;

/** Sends one request, calls `done` (with null if it failed), and returns a function that aborts it. */
export type Transport = (
  request: { method: string; url: string; headers: Headers; body: string | null; withCredentials: boolean },
  done: (response: { status: number; text: string; redirected?: boolean; header(name: string): string | null } | null) => void,
) => () => void;

/** The default transport. */
export const xhr: Transport;
