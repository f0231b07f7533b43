"""Jobs on a cron schedule.

`LockClient.run_job` imports this package on first use, so that `import aiodlock` does not load
cronsim.
"""
