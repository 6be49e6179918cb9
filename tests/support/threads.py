"""Run the same action in several threads concurrently."""

import threading
from collections.abc import Callable


def race(act: Callable[[int], object], threads: int) -> list[object]:
    """Run `act` in several threads at once, and return each thread's result or error."""
    results: list[object] = [None] * threads
    together = threading.Barrier(threads)

    def run(number: int) -> None:
        together.wait()
        try:
            results[number] = act(number)
        except Exception as error:  # noqa: BLE001 - the result of this thread
            results[number] = error

    running = [threading.Thread(target=run, args=(number,)) for number in range(threads)]
    for thread in running:
        thread.start()
    for thread in running:
        thread.join()
    return results
