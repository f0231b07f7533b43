"""Handles a streamed response that ends early. `ReleaseMiddleware` calls these modules.

After a disconnect, events happen in this order:

1. Starlette cancels the stream or its send fails. A generator that is suspended at a `yield` stays
   open, because Starlette does not close the iterator that it stops reading.
2. FastAPI's dependencies exit, and give up their connections and rows.
3. In the innermost middleware, `stream` drops the framework's references to the generator, which
   `source` found when the response started. Python then closes a `def` generator at once, and
   passes an async one to the event loop, which closes it in a new task.
4. The app's other middleware finishes.
5. `closing_generators` waits up to 5 s for those tasks.
6. The request's locks are released.

If Starlette closed its iterators, step 3 would go: `source`, and `Stream.free_generator`. Step 5
would stay, because closing a generator abandons any inner generator that it was reading.

`cut_response` is for a stream that a lock error has ended instead of a disconnect.
"""
