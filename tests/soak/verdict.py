"""Decides whether the samples of soak.sh level off, and prints the median of each sixth of the run: verdict.py SAMPLES"""

import sys
from collections import defaultdict
from statistics import median, quantiles

# Caches and histories fill during the first third of such a run.
MIN_SECONDS = 90 * 60
PERIODS = 6
MIN_SAMPLES_PER_PERIOD = 5


def last_third_against_middle(periods):
    """Compares medians, which ignore the peaks that a fault causes."""
    return median(periods[2] + periods[3]), median(periods[4] + periods[5])


def end_against_earlier_peak(periods):
    """Compares with the peak, because disk use falls at each compaction."""
    return max(periods[2] + periods[3]), median(periods[5])


# For each resource: how to compare, and the growth that counts as noise, as a fraction plus an amount.
RULES = {
    "memory_kib": (last_third_against_middle, 0.05, 512),
    "descriptors": (last_third_against_middle, 0, 5),
    "threads": (last_third_against_middle, 0, 3),
    # A worker's sled database reuses its segments only once it has reached this size.
    "disk_kib": (end_against_earlier_peak, 0, 2560),
    "files": (end_against_earlier_peak, 0, 3),
}


def judge(resource, periods):
    """Returns "level", or what is wrong with a series.

    >>> def series(value):
    ...     return [[value(15 * period + minute) for minute in range(15)] for period in range(PERIODS)]
    >>> judge("descriptors", series(lambda minute: 40 + minute // 5))
    'GROWS'
    >>> judge("descriptors", series(lambda minute: 60 + minute % 40))
    'level'
    >>> judge("descriptors", series(lambda minute: 60 + minute % 40 + minute // 2))
    'GROWS'
    >>> judge("memory_kib", series(lambda minute: 10_000 + 50 * minute))
    'GROWS'
    >>> judge("memory_kib", series(lambda minute: 90_000 if minute % 7 == 0 else 1_000 * min(minute, 30)))
    'level'
    >>> judge("files", series(lambda minute: 500 + minute))
    'GROWS'
    >>> judge("files", series(lambda minute: 500 + minute % 20))
    'level'
    >>> judge("files", [[500]] * PERIODS)
    'TOO FEW SAMPLES'
    """
    if resource == "exited":
        return "EXITED"
    if min(map(len, periods[2:])) < MIN_SAMPLES_PER_PERIOD:
        return "TOO FEW SAMPLES"
    compare, fraction, amount = RULES[resource]
    if resource == "descriptors":
        # The proxy refills each task's pool of sockets in batches, so its median moves by chance.
        lower, _, upper = quantiles(periods[2] + periods[3])
        amount = max(amount, (upper - lower) / 2)
    before, after = compare(periods)
    return "GROWS" if after > before * (1 + fraction) + amount else "level"


def main(path):
    with open(path) as lines:
        samples = [line.split() for line in lines]
    duration = int(samples[-1][0]) + 1
    series = defaultdict(lambda: [[] for _ in range(PERIODS)])
    for seconds, subject, resource, value in samples:
        series[resource, subject][int(seconds) * PERIODS // duration].append(int(value))
    verdicts = {key: judge(key[0], periods) for key, periods in series.items()}
    for (resource, subject), periods in sorted(series.items()):
        medians = "".join(f"{round(median(period)) if period else '-':>8}" for period in periods)
        print(f"{resource:12}{subject:28}{medians}  {verdicts[resource, subject]}")
    if duration < MIN_SECONDS:
        sys.exit(f"the samples cover {duration} s, but a verdict needs {MIN_SECONDS} s")
    sys.exit(set(verdicts.values()) != {"level"})


if __name__ == "__main__":
    main(sys.argv[1])
