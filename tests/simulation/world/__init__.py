"""The simulated machines, and what can go wrong with them.

scheduler, threads, network, disk, store    the machinery; `seams` puts it in the place of the real one
program_threads                             the threads of a program that uses the blocking client
redis_connection                            a Redis client on the simulated network
location                                    slow and failing uploads of backups
cluster                                     the machines and their processes
faults                                      what happens to them. Add each new fault here
aims                                        the moments at which they strike
delays                                      late steps, which make rare states last
tiny_limits                                 limits so small that a few keys take the paths of millions
"""
